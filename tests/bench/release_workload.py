"""Times basic operations through the released API and prints the seconds as JSON: `WORKLOAD DIRECTORY RECORDS`."""

import importlib
import json
import os
import sys
from time import perf_counter
from timeit import repeat, timeit


def library(path, count):
    started = perf_counter()
    with importlib.import_module("jjq").open(path, maintenance=False) as store:
        figures = {"import jjq and open a store": [perf_counter() - started]}
        topic, value = store.create_topic("t", sync="none"), bytes(100)
        topic.push(value)
        figures["push, unsynced"] = [timeit(lambda: topic.push(value), number=count) / count]
        subscriber, polls = store.create_subscriber("t", start="latest"), count // 50
        for _ in range(polls + 1):
            topic.push_many([value] * 500)
        assert len(subscriber.poll(500)) == 500
        figures["poll(500)"] = [timeit(lambda: subscriber.poll(500), number=polls) / polls]
    return figures


def spark(path, count):
    from pyspark.sql import SparkSession

    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    with SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate() as session:
        rows = session.range(count * 100, numPartitions=2).selectExpr("binary(lpad(id, 100, '0')) AS value")

        def write(topic="written"):
            rows.write.format("jjq").mode("append").option("topic", topic).save(path)

        def read():
            frame = session.read.format("jjq").option("topic", "source").load(path)
            frame.write.format("noop").mode("overwrite").save()

        write("source")
        work = {"Spark batch write": write, "Spark batch read": read}
        return {what: repeat(action, number=1, repeat=7)[2:] for what, action in work.items()}


if __name__ == "__main__":
    print(json.dumps({"library": library, "spark": spark}[sys.argv[1]](sys.argv[2], int(sys.argv[3]))))
