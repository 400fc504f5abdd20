"""Refuses Spark 3, which cannot even import `versions`."""

lazy import pyspark

from jjq.base.imports import hide_lazy_imports
lazy from jjq import InvalidArgument

__dir__ = hide_lazy_imports(globals())


def require_spark_4() -> None:
    """Raise InvalidArgument if the installed Spark has no Python data sources."""
    major_version = int(pyspark.__version__.partition(".")[0])
    if major_version >= 4:
        return
    raise InvalidArgument(
        f"jjq's connector needs Spark 4.0 or later, but this is {pyspark.__version__}. Upgrade Spark, or use its own "
        'format("kafka") with a broker\'s Kafka port: run `jjq serve --kafka-port 9092`, and set '
        "kafka.bootstrap.servers to that address"
    )
