"""Whether the tests' Spark sessions run format("jjq") through the adapter, which they do by default."""

import os

import pytest
from pyspark.sql import SparkSession

import pyspark_jjq
from pyspark_jjq.versions import SPARK

ADAPTER_SETTING = "spark.jjq.formatAdapter"
ADAPTER_VARIABLE = "JJQ_TEST_FORMAT_ADAPTER"
USES_ADAPTER = os.environ.get(ADAPTER_VARIABLE, "true") == "true"

# The format's long test files in tests/spark/, which --all repeats without the adapter and on the oldest Spark.
LONG_FILES = ("broker", "exactly_once", "loss", "modes", "restarts", "sink", "source", "source_options", "tables")

# In Spark 4.1, the class moved to a package of its own. See conf/spark-defaults.conf.
_CHECKPOINTING = "org.apache.spark.sql.execution.streaming" + (".checkpointing" if SPARK >= (4, 1) else "")

# The settings of the shared session on which the format's tests rely.
SHARED_SETTINGS = {
    "spark.master": "local[2]",
    "spark.default.parallelism": "2",
    "spark.sql.shuffle.partitions": "2",
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.streaming.checkpointFileManagerClass": f"{_CHECKPOINTING}.FileSystemBasedCheckpointFileManager",
}

HAS_LIMITS = HAS_FULL_AVAILABLE_NOW = USES_ADAPTER or SPARK >= (4, 2)
needs_limits = pytest.mark.skipif(not HAS_LIMITS, reason="before Spark 4.2, only the adapter has limits on a stream")
needs_full_available_now = pytest.mark.skipif(
    not HAS_FULL_AVAILABLE_NOW, reason="before Spark 4.2, availableNow runs only one micro-batch without the adapter"
)
needs_pushed_filters = pytest.mark.skipif(
    not USES_ADAPTER and SPARK < (4, 1), reason="before Spark 4.1, only the adapter pushes filters"
)


def register_if_used(spark: SparkSession) -> None:
    """Add the adapter to the session of a test's program. Otherwise, the program runs without any set-up."""
    if USES_ADAPTER:
        pyspark_jjq.register(spark)
