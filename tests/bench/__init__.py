"""Benchmarks that compare jjq with a baseline or an upper bound in the same run.

`python -m tests.bench` prints the results and `docs/benchmarks.md` explains them. Each module listed here has a
`BENCHMARKS` dict of functions that take a `Run` and return result rows.
"""

from collections.abc import Callable

lazy from tests.bench.run import Run
lazy from tests.bench.table import Row

Benchmark = Callable[["Run"], list["Row"]]

# These are on the manual's page, and run by default.
HEADLINE = (
    *("ingest-path", "ingest-sustained", "ingest-acks", "ingest-large", "ingest-java", "ingest-linger"),
    *("space", "steady-disk"),
    *("spark-start", "spark-first-run", "spark-unused-columns", "kafka-source", "kafka-sink", "kafka-latency"),
    *("spark-enrich", "lookups", "callers", "delta-merge", "merge-large-table", "merge-large-source"),
    *("delta-queries", "delta-keyed", "delta-update", "delta-reload", "delete-rows", "reload-day", "sql-queries"),
    *("delivery", "workers", "import", "push-always", "push-table", "poll", "channel", "shared-push"),
)
MODULES = (
    "push",
    "tables",
    "lookups",
    "callers",
    "change_feed",
    "filters",
    "sql",
    "delta_rs",
    "delta_export",
    "decoding",
    "contention",
    "slow_disk",
    "ageing",
    "consume",
    "replays",
    "channels",
    "workers",
    "flight",
    "fanout",
    "cluster",
    "cold",
    "spark_cold",
    "shared",
    "spark_compression",
    "spark_read",
    "spark_memory",
    "spark_replay",
    "spark_pruning",
    "spark_enrich",
    "spark_start",
    "release",
    "kafka",
    "kafka.port",
    "kafka.ingest",
    "kafka.steady",
    "kafka.space",
    "kafka.transactions",
    "services",
    "services.delivery",
    "delta",
)
