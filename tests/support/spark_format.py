"""Batch reads and streams of format("jjq") in a Spark session."""

import pyspark_jjq
from tests.support.adapter import ADAPTER_SETTING


def session_of(spark, adapter, **settings):
    session = spark.newSession()
    for name, value in {ADAPTER_SETTING: adapter, "spark.sql.shuffle.partitions": 1, **settings}.items():
        session.conf.set(name, value)
    pyspark_jjq.register(session)
    return session


def read(session, store, **options):
    return session.read.format("jjq").load(store.location, **{"topic": "t"} | options)


def stream(session, store, **options):
    return session.readStream.format("jjq").load(store.location, startingOffsets="earliest", **options)


def finish(frame, store, checkpoint, mode="append", **options):
    writer = frame.writeStream.format("jjq").outputMode(mode).trigger(availableNow=True)
    query = writer.start(store.location, checkpointLocation=str(checkpoint), **{"topic": "out"} | options)
    query.awaitTermination()
    return query


def stored(store, name="out", **options):
    return [tuple(row.values()) for row in store.topic(name).read(**{"metadata": []} | options).read_all().to_pylist()]
