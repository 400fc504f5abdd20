"""Calls `register` while a stream runs, and then counts the flights of a store in update mode.

Arguments: the store, and the jar of a Spark Connect server to start. Without a jar, the session is spark-submit's.
"""

import os
import shutil
import sys
from pathlib import Path

from pyspark.sql import SparkSession

import jjq
import pyspark_jjq

path, *jar = sys.argv[1:]
builder = SparkSession.builder.config("spark.sql.shuffle.partitions", "1")
spark = (builder.remote("local[2]").config("spark.jars", *jar) if jar else builder).getOrCreate()
if jar:  # each query gets a copy of the artifacts
    Path("rules.py").write_text("LIMIT = 15\n")
    spark.addArtifact("rules.py", pyfile=True)
    spark.addArtifact(shutil.make_archive("more", "zip", ".", "rules.py") + "#more", archive=True)


def flights():
    return spark.readStream.format("jjq").load(path, topic="flights", startingOffsets="earliest")


def write_late(frame, _):
    frame.where("delay > 15").write.format("jjq").mode("append").save(path, topic="late")


running = [
    flights().writeStream.format("jjq").start(path, topic="copy", checkpointLocation="copy"),
    flights().writeStream.foreachBatch(write_late).start(checkpointLocation="late"),
]
for query in running:
    query.processAllAvailable()
if jar:  # the executor has a class loader for each stream
    from tests.support.host_processes import hosts

    [host] = hosts(os.getpid())
    assert Path(f"/proc/{host}/cwd/more/rules.py").read_text() == "LIMIT = 15\n"
pyspark_jjq.register(spark)
with jjq.open(path) as store:
    store.topic("flights").push({"carrier": "UA", "delay": 40})
for query in running:
    query.processAllAvailable()
    query.stop()
counts = flights().groupBy("carrier").count().writeStream.format("jjq").outputMode("update").trigger(availableNow=True)
counts.start(path, topic="counts", key="carrier", checkpointLocation="counts").awaitTermination()
assert spark.read.format("jjq").load(path, topic="late").select("delay").collect() == [(31,), (40,)]
if jar:  # the same names with other contents
    before, other = hosts(os.getpid()), SparkSession.builder.remote(f"sc://{spark.client._builder.endpoint}").create()
    Path("rules.py").write_text("LIMIT = 16\n")
    other.addArtifact("rules.py", pyfile=True)
    other.addArtifact("more.zip#more", archive=True)
    assert len(other.read.format("jjq").load(path, topic="late").collect()) == 2
    [host] = hosts(os.getpid()) - before
    assert Path(f"/proc/{host}/cwd/rules.py").read_text() == "LIMIT = 16\n"
    other.client.close()  # stop() would end the server
spark.stop()
