"""Command-line flags, checks and a query runner for Spark jobs such as those in `spark_jobs/`.

A job builds its own pipeline with Spark's API, and uses this package for everything around it. The functions that take
`options` expect the result of a `Parser` with the flags that they name.
"""

# ruff: noqa: E402 - Spark 3 cannot import the modules below
from pyspark_jjq.minimum_spark import require_spark_4

require_spark_4()

from pyspark_jjq.jobs.checks import Refused, column_names, find_topic, has_topic, require_changes_flag, require_column
from pyspark_jjq.jobs.files import FileStream, add_file_flags
from pyspark_jjq.jobs.flags import Parser, instant, local_path, pair, path_or_uri, positive, topic_name
from pyspark_jjq.jobs.running import (
    FAILED,
    REFUSED,
    follow,
    run,
    run_query,
    session,
    source_options,
    store_options,
    time_order,
)

__all__ = [
    "FAILED",
    "REFUSED",
    "FileStream",
    "Parser",
    "Refused",
    "add_file_flags",
    "column_names",
    "find_topic",
    "follow",
    "has_topic",
    "instant",
    "local_path",
    "pair",
    "path_or_uri",
    "positive",
    "require_changes_flag",
    "require_column",
    "run",
    "run_query",
    "session",
    "source_options",
    "store_options",
    "time_order",
    "topic_name",
]
