"""Follows each aircraft with Auto CDC, which orders its departures by time however late they arrive."""

from pyspark import pipelines
from pyspark.sql import DataFrame, SparkSession

spark = SparkSession.active()

if tuple(map(int, spark.version.split(".")[:2])) >= (4, 3):

    @pipelines.temporary_view
    def movements() -> DataFrame:
        return spark.readStream.table("departures").where("tailnum IS NOT NULL").select("tailnum", "dest", "time_hour")

    # SCD type 1: the last destination of each aircraft.
    pipelines.create_streaming_table("aircraft", table_properties={"key": "tailnum"})
    pipelines.create_auto_cdc_flow("aircraft", "movements", keys=["tailnum"], sequence_by="time_hour")

    # SCD type 2: a row for each stay, from __START_AT to __END_AT. An aircraft has several, so the table has no key.
    pipelines.create_streaming_table("aircraft_history")
    pipelines.create_auto_cdc_flow(
        "aircraft_history",
        "movements",
        keys=["tailnum"],
        sequence_by="time_hour",
        stored_as_scd_type=2,
        track_history_column_list=["dest"],
    )
