"""The options of the Spark data source, called the way Spark calls it but without a JVM.

Run it in its own process, because the connector keeps stores open until the process exits.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
from pyspark.sql.datasource import CaseInsensitiveDict
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from pyspark_jjq import DefaultSource
from tests.compat.harness import LATEST, broker, run_cli
from tests.compat.probes.library import TABLE, plain

BATCH_READS = [
    "topic=log",
    "subscribe=orders",
    "subscribePattern=lo.* includeHeaders=true",
    'assign={"orders":[1]} columns=city metadata=_topic,_partition,_offset,_timestamp,_key,_headers',
    'topic=log startingOffsets={"log":{"0":2}} endingOffsets={"log":{"0":4}} failOnDataLoss=false',
    "topic=log startingTimestamp=2023-11-14T22:13:20.000003Z endingTimestamp=2023-11-14T22:13:20.000005Z",
    'topic=log startingOffsetsByTimestamp={"log":{"0":1800000000000}} startingOffsetsByTimestampStrategy=latest',
    'topic=log endingOffsetsByTimestamp={"log":{"0":1700000000000}}',
    "topic=orders columns=city minPartitions=2 maxRecordsPerPartition=2 pushDownPredicate=true",
    "TOPIC=orders COLUMNS=city kafka.group.id=ignored",
]
STREAM_READS = [
    "topic=log",
    "topic=log startingOffsets=earliest maxOffsetsPerTrigger=2 subscriber=query",
    "topic=log startingOffsets=earliest maxBytesPerTrigger=1",
    "topic=orders columns=city startingOffsets=earliest minOffsetsPerTrigger=2 maxTriggerDelay=1m",
]
WRITES = [
    "topic=out createTopic=true partitions=3 keyColumn=city writerId=job batchId=1",
    "topic=out keyColumn=city writerId=job batchId=1 createTopic=false",
    "topic=narrow mergeSchema=true",
]


def source(options: str, **more: Any) -> DefaultSource:
    given = dict(each.split("=", 1) for each in options.split()) | {name: str(each) for name, each in more.items()}
    return DefaultSource(CaseInsensitiveDict(given))


def rows(reader: Any, partitions: Any) -> list[Any]:
    found = [plain(row) for partition in partitions for batch in reader.read(partition) for row in batch.to_pylist()]
    return sorted(found, key=str)


def read(data: DefaultSource) -> dict[str, Any]:
    reader = data.reader(data.schema())
    return {"schema": data.schema().simpleString(), "rows": rows(reader, reader.partitions())}


def write(data: DefaultSource, table: pa.Table = TABLE, overwrite: bool = False) -> None:
    writer = data.writer(from_arrow_schema(table.schema), overwrite)
    task = mock.Mock(**{"partitionId.return_value": 0, "getLocalProperty.return_value": None})
    with mock.patch("pyspark.TaskContext.get", return_value=task):
        writer.commit([writer.write(iter(table.to_batches()))])


def micro_batch(reader: Any, start: dict[str, Any]) -> tuple[dict[str, Any], list[Any]]:
    end = json.loads(json.dumps(reader.latestOffset(start, reader.getDefaultReadLimit())))
    return end, rows(reader, reader.partitions(start, end))


def since_0_2(path: Path) -> dict[str, Any]:
    found = {"where": read(source("topic=orders columns=city", path=path, where="city in ('Lima', 'Oslo')"))}
    options = "topic=log startingOffsets=earliest subscriber=tracked asyncProgressTrackingEnabled=true"
    data = source(options, path=path)
    reader = data.streamReader(data.schema())
    found["asyncProgressTrackingEnabled"] = micro_batch(reader, reader.initialOffset())
    timed = TABLE.append_column("seen", pa.array(range(4), pa.timestamp("us", "UTC")))
    options = "topic=tuned timestampColumn=seen retentionBytes=1GB compression=zstd"
    write(source(options, path=path, retention="36500 days"), timed)
    with jjq.open(path, maintenance=False) as store:
        topic = store.topic("tuned")
        found["topic settings"] = plain([topic.config.to_dict(), topic.read(metadata=["_timestamp"])])
    return found


def since_0_3(path: Path) -> dict[str, Any]:
    write(source("topic=keyed key=city partitions=2", path=path))
    changes = TABLE[:2].append_column("gone", pa.array([True, False]))
    write(source("topic=keyed deleteColumn=gone", path=path), changes)
    log_reads = ("topic=keyed metadata=_partition,_key", "topic=keyed liveRead=true")
    found = {f"read {options}": read(source(options, path=path, latestByKey="false")) for options in log_reads}
    found["read topic=keyed latestByKey=true"] = read(source("topic=keyed latestByKey=true", path=path))
    data = source("topic=keyed startingOffsets=earliest failOnNewColumns=true latestByKey=false", path=path)
    reader = data.streamReader(data.schema())
    return found | {"failOnNewColumns": micro_batch(reader, reader.initialOffset())}


def since_0_4(path: Path) -> dict[str, Any]:
    write(source("topic=sequenced key=city sequenceBy=number", path=path))
    reads = ("topic=sequenced latestByKey=true", "topic=keyed latestByKey=true includeDeletes=true")
    found = {f"read {options}": read(source(options, path=path)) for options in reads}
    data = source("topic=keyed startingOffsets=earliest latestByKey=true includeDeletes=true", path=path)
    reader = data.streamReader(data.schema())
    return found | {"stream with latestByKey": micro_batch(reader, reader.initialOffset())}


def since_0_5(path: Path) -> dict[str, Any]:
    for version in (1, 1, 2):
        write(source("topic=loaded txnAppId=nightly", path=path, txnVersion=version))
    found = {"txnAppId": read(source("topic=loaded", path=path))}
    for name, options in (("loaded", ""), ("keyed", "latestByKey=true")):
        write(source(f"topic={name}", path=path), TABLE[:1], overwrite=True)
        found[f"overwrite {name}"] = read(source(f"topic={name} {options}", path=path))
    return found


def since_0_6(path: Path) -> dict[str, Any]:
    found = {"readChangeFeed": read(source("topic=sequenced readChangeFeed=true", path=path))}
    write(source("topic=days", path=path))
    write(source("topic=days", path=path, replaceWhere="number < 3"), TABLE[:1], overwrite=True)
    found["replaceWhere"] = read(source("topic=days", path=path))
    write(source("topic=days overwriteSchema=true", path=path), TABLE.select(["city"]), overwrite=True)
    return found | {"overwriteSchema": read(source("topic=days", path=path))}


def since_0_18(path: Path) -> dict[str, Any]:
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("crossed", schema=TABLE.schema, history="7 days")
    for _ in range(2):
        write(source("topic=crossed userMetadata=load", path=path))
    write(source("topic=crossed", path=path, replaceWhere="number = 1"), TABLE[:1], overwrite=True)
    reads = ("topic=keyed", "topic=crossed readChangeFeed=true startingVersion=3")
    found = {f"read {options}": read(source(options, path=path)) for options in reads}
    for options in ("topic=days", "topic=crossed startingVersion=2 skipChangeCommits=true"):
        data = source(options, path=path)
        reader = data.streamReader(data.schema())
        found[f"stream {options}"] = micro_batch(reader, reader.initialOffset())
    with jjq.open(path, maintenance=False) as store:
        feed = store.topic("crossed").change_feed(starting_version=1, metadata=["_commit_timestamp"]).read_all()
    end = feed["_commit_timestamp"][-1].as_py().isoformat()
    for inclusive in ("true", "false"):
        options = f"topic=crossed readChangeFeed=true startingVersion=2 endingBoundInclusive={inclusive}"
        found[f"read {options}"] = read(source(options, path=path, endingTimestamp=end))
    return found


def through_broker(directory: Path) -> dict[str, Any]:
    store = directory / "store"
    token = json.loads(run_cli(["token", "create", "job", "--admin", "*", "--store", str(store), "--json"]).stdout)
    cert, key = str(directory / "cert.pem"), str(directory / "key.pem")
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    with broker(store, "--no-http", "--tls-cert", cert, "--tls-key", key, "--tls-client-ca", cert) as addresses:
        access = {"broker": addresses["flight"], "token": token["token"], "tlsCa": cert, "tlsCert": cert, "tlsKey": key}
        write(source("topic=remote retryFor=20s", **access))
        return read(source("topic=remote retryFor=20s directColdReads=false", **access))


def observe(directory: Path) -> dict[str, Any]:
    path = LATEST.unpack("store", directory) / "store"
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("narrow", schema=TABLE.select(["city"]).schema)
    found: dict[str, Any] = {"format": DefaultSource.name()}
    for options in BATCH_READS:
        found[f"read {options}"] = read(source(options, path=path))
    for options in STREAM_READS:
        data = source(options, path=path)
        reader = data.streamReader(data.schema())
        found[f"stream {options}"] = micro_batch(reader, reader.initialOffset())
    for options in WRITES:
        write(source(options, path=path))
        found[f"write {options}"] = read(source(options.split()[0], path=path, metadata="_partition,_key"))
    table = source("provider=jjq option.topic=log", path=path).schema()
    found["table metadata"] = json.loads(table.fields[0].metadata["jjq.options"])
    for group in (since_0_2, since_0_3, since_0_4, since_0_5, since_0_6, since_0_18):
        found |= group(path)
    found["broker options"] = through_broker(directory)
    return found


if __name__ == "__main__":
    print(json.dumps(observe(Path(sys.argv[1]))))
