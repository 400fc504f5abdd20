"""A long application leaves the processes, threads, descriptors and memory of Python and the JVM flat."""

import contextlib
import os
import re
from collections import Counter
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from tests.support.host_processes import descendants

pytestmark = [pytest.mark.soak, pytest.mark.timeout(3600)]

QUERIES, BATCHES_PER_QUERY = 200, 10
# The allowed growth during 100 queries. Spark itself keeps the plans of its last 1,000 executions in the heap.
SLACK = {"processes": 2, "threads": 20, "descriptors": 40, "MiB": 30}
JVM_SLACK = {"JVM threads": 30, "JVM descriptors": 20, "JVM MiB": 50}


def usage(spark):
    """Python's figures are those of the largest process, because the number of idle children varies."""
    pids = descendants(os.getpid(), "pyspark_jjq.host")
    found = Counter(processes=len(pids))
    for pid in pids:
        with contextlib.suppress(OSError, TypeError):  # an idle child has just exited
            size = int(re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10
            found |= Counter(threads=count(pid, "task"), descriptors=count(pid, "fd"), MiB=size)
    runtime, jvm = spark._jvm.java.lang.Runtime.getRuntime(), spark.sparkContext._gateway.proc.pid
    runtime.gc()
    heap = (runtime.totalMemory() - runtime.freeMemory()) >> 20
    return {**found, "JVM threads": count(jvm, "task"), "JVM descriptors": count(jvm, "fd"), "JVM MiB": heap}


def count(pid, kind):
    return len(os.listdir(f"/proc/{pid}/{kind}"))


def copy(spark, store, **trigger):
    rows = spark.readStream.format("jjq").options(startingOffsets="earliest", maxOffsetsPerTrigger=1)
    writer = rows.load(store.location, topic="t").writeStream.format("jjq").trigger(**trigger)
    return writer.start(store.location, topic="out", checkpointLocation=f"{store.location}-checkpoint")


def copied(store):
    return store.topic("out").read().read_all()["n"].to_pylist()


def test_a_long_stream_beside_short_queries_with_their_own_stores_leaks_nothing(spark, tmp_path):
    samples = []
    with jjq.open(tmp_path / "long", maintenance=False) as store, contextlib.ExitStack() as stack:
        topic = store.create_topic("t", schema={"n": int})
        query = copy(spark, store, processingTime="0 seconds")
        stack.callback(query.stop)
        for n in range(QUERIES):
            topic.push_table(pa.table({"n": range(n * BATCHES_PER_QUERY, (n + 1) * BATCHES_PER_QUERY)}))
            with jjq.open(tmp_path / str(n), maintenance=False) as own:
                own.create_topic("t", schema={"n": int}).push({"n": n})
                copy(spark, own, availableNow=True).awaitTermination()
                assert copied(own) == [n]
                assert not spark.read.format("jjq").load(own.location, topic="out").isEmpty()
            query.processAllAvailable()
            if n % 10 == 9:
                samples.append(usage(spark))
                print(n + 1, samples[-1], flush=True)
        assert copied(store) == list(range(QUERIES * BATCHES_PER_QUERY))
        assert query.lastProgress.batchId >= QUERIES * BATCHES_PER_QUERY - 1
    for name, slack in (SLACK | JVM_SLACK).items():
        series = [sample[name] for sample in samples]
        assert min(series[-2:]) <= max(series[: len(series) // 2]) + slack, (name, series)
