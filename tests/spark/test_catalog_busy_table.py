"""Spark corrects past days of a table without a key, while one query writes to it and another reads it."""

import contextlib
import itertools
import threading

import pytest

from tests.support.spark_catalog import store  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.spark, pytest.mark.timeout(900)]
TODAY = 9


def by_statements(spark, _):
    spark.sql("DELETE FROM jjq.t WHERE day = 0")
    spark.sql("UPDATE jjq.t SET id = -1 WHERE day = 1")
    spark.sql(
        "MERGE INTO jjq.t t USING (VALUES (-2, 2), (-3, 3) s(id, day)) s ON t.day = s.day "
        "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"
    )
    return [(1, -1), (2, -2), (3, -3)], [(3, -3)]


def by_overwrites(spark, store):
    for day, options in (1, {"replaceWhere": "day = 1"}), (2, {"partitionOverwriteMode": "dynamic"}):
        rows = spark.read.format("jjq").load(store.location, topic="t").where(f"day = {day}")
        rows.selectExpr("-id AS id", "day").write.format("jjq").mode("overwrite").save(
            store.location, topic="t", **options
        )
    return [(0, 0), (1, -1), (2, -2)], [(1, -1), (2, -2)]


def pairs(rows):
    return sorted((row["day"], row["id"]) for row in rows)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("correct", [by_statements, by_overwrites])
def test_corrections_succeed_beside_a_sink_a_stream_and_a_subscriber(spark, store, tmp_path, correct):
    spark.sql("CREATE TABLE jjq.t (id BIGINT, day BIGINT) PARTITIONED BY (day)")
    topic, sent, stopping = store.topic("t"), [], threading.Event()
    topic.push_many(past := [{"id": day, "day": day} for day in range(3)])
    source, copy = (store.create_topic(name, schema=topic.schema) for name in ("source", "copy"))
    subscriber = store.create_subscriber("t", "s", start="latest")

    def forward(name, target):
        rows = spark.readStream.format("jjq").load(
            store.location, topic=name, startingOffsets="earliest", skipChangeCommits=True
        )
        writer = rows.select("id", "day").writeStream.format("jjq").trigger(processingTime="2 seconds")
        query = writer.start(store.location, topic=target, checkpointLocation=str(tmp_path / f"from-{name}"))
        stack.callback(query.stop)
        return query

    def push():
        for target in itertools.takewhile(lambda _: not stopping.wait(0.2), itertools.cycle([source, topic])):
            sent.append({"id": len(sent), "day": TODAY})
            target.push(sent[-1])

    with contextlib.ExitStack() as stack:
        queries = [forward("source", "t"), forward("t", "copy")]
        queries[1].processAllAvailable()
        (pusher := threading.Thread(target=push)).start()
        try:
            corrected, new = correct(spark, store)
        finally:
            stopping.set()
            pusher.join()
        for query in queries:
            query.processAllAvailable()
    assert pairs(store.topic("t").read().read_all().to_pylist()) == corrected + pairs(sent)
    assert pairs(copy.read().read_all().to_pylist()) == pairs(past + sent)
    delivered = itertools.chain.from_iterable(iter(lambda: subscriber.poll(1000), []))
    assert pairs(record.value for record in delivered) == new + pairs(sent)
