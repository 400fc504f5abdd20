"""Updates a copy after Spark has rewritten its files, and checks the rows that Spark then reads."""

from datetime import date
from pathlib import Path

import pyarrow as pa

import jjq
from tests.delta.spark_program import session
from tests.support.delta import exported

CITIES = ["Zürich", "東京", "São Paulo", "a+b,(c)~*%41", "Oslo", None]


def main(spark, store, lake):
    table = f"delta.`{lake}`"
    topic = store.create_topic("t", schema={"id": int, "city": str, "more": {"day": "date"}}, key="id")

    def append(first_id):
        numbered = enumerate(CITIES, first_id)
        topic.push_many([{"id": number, "city": city, "more": {"day": date.min}} for number, city in numbered])
        exported(store, lake, partition_by="city")

    def export_and_compare(**options):
        exported(store, lake, **options)
        rows = spark.sql(f"SELECT id, city, more FROM {table} ORDER BY id").collect()
        assert [row.asDict(recursive=True) for row in rows] == topic.table().sort_by("id").to_pylist()

    append(0)
    append(10)
    spark.sql(f"OPTIMIZE {table}")
    store.delete_rows("t", "id < 4")
    topic.push_table(pa.table({"id": [99], "more": [{"flag": True}]}), merge_schema=True)
    export_and_compare()

    append(20)
    spark.sql(f"OPTIMIZE {table}")
    spark.sql(f"ALTER TABLE {table} SET TBLPROPERTIES ('delta.enableDeletionVectors' = true)")
    spark.sql(f"DELETE FROM {table} WHERE id = 20")
    assert list(lake.rglob("deletion_vector*"))
    export_and_compare(overwrite=True, partition_by="city", metadata=["_key"])
    assert spark.sql(f"DESCRIBE HISTORY {table}").first().operation == "WRITE"


if __name__ == "__main__":
    spark_3_defaults = {"spark.sql.parquet.datetimeRebaseModeInRead": "EXCEPTION"}
    with jjq.open("store", maintenance=False) as opened_store:
        main(session(spark_3_defaults), opened_store, Path("lake").resolve())
