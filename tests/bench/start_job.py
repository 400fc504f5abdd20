"""A new Spark application that copies half of each topic's rows, for `spark_start`. It prints its figures as JSON.

Arguments: `job` or `streams`, the format, Kafka's address, and the topics. It runs in the folder that has the data.
"""

import json
import statistics
import sys
import time
import uuid
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
import pyspark_jjq
from tests.support.host_processes import memory_of_pythons

ROUNDS, BATCH_ROWS = 6, 100


def feed(kind, address, name, count):
    """Append rows without Spark, which would warm it up."""
    rows = pa.table({"n": range(count), "text": ["x" * 100] * count})
    if kind == "jjq":
        with jjq.open("store", maintenance=False) as store:
            store.create_topic(name, schema=rows.schema, exist_ok=True).push_table(rows)
    elif kind == "kafka":
        from confluent_kafka import Producer

        producer = Producer({"bootstrap.servers": address, "log_level": 0})
        for row in rows.to_pylist():
            producer.produce(name, json.dumps(row))
        assert not producer.flush(60)
    else:
        Path(name).mkdir(exist_ok=True)
        pq.write_table(rows, "next")
        file = Path("next").rename(f"{name}/{uuid.uuid4()}.parquet")
        if kind == "delta":
            _commit_to_delta(file, rows.schema)


def _commit_to_delta(file, schema):
    (log := file.with_name("_delta_log")).mkdir(exist_ok=True)
    added = {"path": file.name, "partitionValues": {}, "size": file.stat().st_size, "modificationTime": 0}
    actions, version = [{"add": added | {"dataChange": True}}], len(list(log.glob("*.json")))
    if not version:
        table = {"id": str(uuid.uuid4()), "format": {"provider": "parquet", "options": {}}, "partitionColumns": []}
        table |= {"schemaString": from_arrow_schema(schema).json(), "configuration": {}}
        actions += [{"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}, {"metaData": table}]
    Path("next").write_text("\n".join(map(json.dumps, actions)))
    Path("next").rename(log / f"{version:020}.json")


def writer(spark, kind, address, name):
    reader, columns = spark.readStream.format(kind), "n long, text string"
    if kind == "kafka":
        server = {"kafka.bootstrap.servers": address, "kafka.fetch.max.wait.ms": 10}
        rows = reader.load(subscribe=name, startingOffsets="earliest", **server)
        rows = rows.selectExpr(f"from_json(string(value), '{columns}') row").where("row.n % 2 = 0")
        target = rows.selectExpr("to_json(row) value").writeStream.options(topic=f"{name}_out", **server)
    elif kind == "jjq":
        rows = reader.load(str(Path("store").absolute()), topic=name, startingOffsets="earliest")
        target = rows.where("n % 2 = 0").writeStream.options(topic=f"{name}_out", path=str(Path("store").absolute()))
    else:
        rows = (reader.schema(columns) if kind == "parquet" else reader).load(str(Path(name).absolute()))
        target = rows.where("n % 2 = 0").writeStream.option("path", str(Path(f"{name}_out").absolute()))
    return target.format(kind).option("checkpointLocation", f"{name}_checkpoint")


def main(workload, kind, address, *names):
    settings = {"spark.ui.enabled": False, "spark.ui.showConsoleProgress": False, "spark.log.level": "ERROR"}
    spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
    began, rounds = time.monotonic(), ROUNDS if workload == "streams" else 0
    if kind == "jjq":
        pyspark_jjq.register(spark)
    writers = (writer(spark, kind, address, name) for name in names)
    queries = [(each if rounds else each.trigger(availableNow=True)).start() for each in writers]
    for query in queries:
        query.processAllAvailable() if rounds else query.awaitTermination()
    figures = {"seconds": time.monotonic() - began}
    figures["processes"], figures["memory"] = memory_of_pythons()
    for query in queries[1:]:
        query.stop()
    for _ in range(3 * rounds):
        feed(kind, address, names[0], BATCH_ROWS)
        queries[0].processAllAvailable()
    batches = [each for each in queries[0].recentProgress if each.numInputRows]
    assert sum(each.numInputRows for each in batches) == 1000 + 3 * rounds * BATCH_ROWS
    figures["addBatch"] = statistics.median(each.durationMs["addBatch"] for each in batches[-rounds:]) / 1000
    queries[0].stop()
    print(json.dumps(figures))


if __name__ == "__main__":
    main(*sys.argv[1:])
