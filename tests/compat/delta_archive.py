"""A program that takes a Delta archive through other checkpoints, a new column, a redaction and a correction."""

import contextlib
import io
import re
import shutil
from datetime import date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from pyspark.errors import StreamingQueryException

import jjq
from pyspark_jjq import jobs, register
from spark_jobs import archive
from tests.compat.daily_loads import delta_session


def check_archive(spark, store):
    def run(checkpoint, *flags, topic="visits"):
        words = ["--store", str(store.path), "--topic", topic, "--format", "delta", "--output", "the archive"]
        with contextlib.redirect_stderr(warnings):
            archive.main([*words, "--checkpoint", checkpoint, *flags], spark)

    warnings = io.StringIO()
    store.create_topic("visits", schema={"id": int}).push_many([{"id": 1}, {"id": 2}])
    run("first")
    shutil.copytree("first", "outdated")
    store.alter_topic("visits", add_columns={"page": str}).push({"id": 3, "page": "/"})
    run("first")
    for checkpoint in "new", "outdated":
        with pytest.raises(jobs.Refused):
            run(checkpoint)

    store.redact("visits", "id = 1")
    store.delete_rows("visits", "id = 2")
    store.topic("visits").push({"id": 4})
    with pytest.raises(StreamingQueryException):
        run("first")
    assert "--ignore-corrections" in warnings.getvalue()
    run("first", "--ignore-corrections")
    assert warnings.getvalue().count("was redacted") == 1

    store.create_topic("other", schema={"id": int}).push({"id": 5})
    run("new", topic="other")
    assert "both versions" in warnings.getvalue()
    with pytest.raises(jobs.Refused):
        run("after the correction")
    at = store.create_subscriber("other").pop().timestamp
    store.create_topic("twin", schema={"id": int}, timestamps="producer").push({"id": 6}, timestamp=at)
    run("twin", "--append", topic="twin")
    rows = spark.read.format("delta").load(str(Path("the archive").absolute())).collect()
    assert sorted((row.id, row.page) for row in rows) == [(n, "/" if n == 3 else None) for n in range(1, 7)], rows


def check_widened_column(spark, store):
    def run(kind):
        words = ["--store", str(store.path), "--topic", "prices", "--format", kind, "--output", kind]
        archive.main([*words, "--checkpoint", f"{kind}-checkpoint"], spark)

    prices = [Decimal("1.25"), Decimal("1.2549")]
    store.create_topic("prices", schema={"price": "decimal(10,2)"}).push({"price": prices[0]})
    run("delta")
    run("parquet")
    store.alter_topic("prices", change_columns={"price": "decimal(12,4)"}).push({"price": prices[1]})
    with pytest.raises(jobs.Refused):
        run("delta")
    with contextlib.redirect_stderr(io.StringIO()) as warnings:
        run("parquet")
    assert "spark.read.schema" in warnings.getvalue()
    assert sorted(row.price for row in spark.read.schema("price decimal(12,4)").parquet("parquet").collect()) == prices


def check_overflow(spark, store):
    def run(output):
        words = ["--store", str(store.path), "--topic", "counts", "--format", "delta", "--output", output]
        with contextlib.redirect_stderr(warnings):
            archive.main([*words, "--checkpoint", "counts-checkpoint"], spark)

    warnings = io.StringIO()
    store.create_topic("counts", schema={"n": "int32"}).push({"n": 1})
    run("counts")
    store.alter_topic("counts", change_columns={"n": "int64"}).push({"n": 2**40})
    with pytest.raises(StreamingQueryException):
        run("counts")
    (advice,) = re.findall("ALTER TABLE .*", warnings.getvalue())
    spark.sql(advice)
    run("counts")
    assert sorted(row.n for row in spark.read.format("delta").load("counts").collect()) == [1, 2**40]
    assert "lacks the records" not in warnings.getvalue()
    run("elsewhere")
    assert "lacks the records" in warnings.getvalue()


def check_table_features(spark, store):
    def run(topic, *flags):
        words = ["--store", str(store.path), "--topic", topic, "--format", "delta", "--output", topic]
        archive.main([*words, "--checkpoint", f"{topic}-checkpoint", *flags], spark)
        rows = (
            spark.read.format("delta").load(topic).sort("_offset").drop("_partition", "_offset", "_timestamp", "date")
        )
        return [row.asDict(recursive=True) for row in rows.collect()]

    local = datetime(2026, 3, 1, 9, 30)  # noqa: DTZ001
    orders = store.create_topic("orders", schema={"Order ID": int, "Order `date`": date})
    orders.push(order := {"Order ID": 1, "Order `date`": local.date()})
    assert run("orders", "--time", "Order `date`") == [order]
    orders = store.alter_topic("orders", add_columns={"seen": "timestamp_ntz"})
    orders.push(order | {"seen": local})
    assert run("orders", "--time", "Order `date`") == [order | {"seen": None}, order | {"seen": local}]

    store.create_topic("plain", schema={"id": int}).push({"id": 1})
    run("plain")
    assert spark.sql(f"DESCRIBE DETAIL delta.`{Path('plain').absolute()}`").first().minReaderVersion == 1
    added = {"size": {"width (cm)": int, "at": "timestamp_ntz"}}
    store.alter_topic("plain", add_columns=added).push(row := {"id": 2, "size": {"width (cm)": 3, "at": local}})
    assert run("plain") == [{"id": 1, "size": None}, row]

    store.create_topic("waits", schema={"wait": timedelta}).push({"wait": timedelta(1)})
    with pytest.raises(jobs.Refused):
        run("waits")
    words = ["--store", str(store.path), "--topic", "waits", "--output", "waits", "--checkpoint", "waits-checkpoint"]
    archive.main([*words, "--format", "parquet"], spark)
    assert spark.read.parquet("waits").first().wait == timedelta(1)


if __name__ == "__main__":
    with delta_session() as session, jjq.open("store") as opened:
        register(session)
        check_archive(session, opened)
        check_widened_column(session, opened)
        check_overflow(session, opened)
        check_table_features(session, opened)
