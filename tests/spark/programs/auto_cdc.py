"""The definitions of a pipeline that applies the topic `events` to a table of each SCD type."""

from pyspark import pipelines
from pyspark.sql import DataFrame, SparkSession


@pipelines.temporary_view
def incoming() -> DataFrame:
    return SparkSession.active().readStream.table("events")


for target, kind, properties in (("plans", 1, {"key": "id"}), ("history", 2, {})):
    pipelines.create_streaming_table(target, table_properties=properties)
    pipelines.create_auto_cdc_flow(target, "incoming", ["id"], "version", "plan IS NULL", stored_as_scd_type=kind)
