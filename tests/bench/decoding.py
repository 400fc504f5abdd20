"""The decoders of pipes, in records per CPU second, against the libraries that they use."""

import io
import json
import tempfile
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import fastavro
import pyarrow as pa
from pyarrow import json as arrow_json

import jjq
from jjq.decoding.decoder import Decoder
from jjq.pipe_settings import Decoding
from tests.bench.run import Run
from tests.bench.table import Row, at_least
from tests.support import debezium, protobuf
from tests.support.registry import record, serving

START = datetime(2026, 1, 1, tzinfo=UTC)
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
EVENT = record("Event", id="long", at=MILLIS, country="string", item=["null", "string"], quantity="int", price="double")


def event(number: int) -> dict[str, Any]:
    values = (
        START + timedelta(milliseconds=number),
        f"c{number % 50}",
        f"item-{number % 9973}",
        number % 5,
        number % 999 / 4,
    )
    return dict(zip((each["name"] for each in EVENT["fields"]), (number, *values), strict=True))


def json_events(count: int, zone: str = "Z") -> list[bytes]:
    """About 120 bytes each. `zone` follows the milliseconds of their times."""
    rows = (each | {"at": f"{each['at']:%Y-%m-%dT%H:%M:%S.%f}"[:-3] + zone} for each in map(event, range(count)))
    return [json.dumps(each).encode() for each in rows]


def _compare(
    run: Run, values: list[bytes], settings: Decoding, peer: Callable[[], object], rescue: bool = False
) -> list[list[float]]:
    decoder, array = Decoder(settings, rescue=rescue), pa.array(values, pa.binary())
    schema = decoder.decode(array[:100]).schema

    def ours() -> None:
        assert len(decoder.decode(array, schema).indices) == len(values)

    def rate(action: Callable[[], object]) -> float:
        before = time.process_time()
        action()
        return len(values) / (time.process_time() - before)

    return list(run.interleave({"jjq": lambda: rate(ours), "peer": lambda: rate(peer)}).values())


def decode_json(run: Run) -> list[Row]:
    """The peer is given the types, with times as text, and one buffer of lines."""
    count, rows = run.amount(60_000, 200), []
    types = {
        "id": "int64",
        "at": "string",
        "country": "string",
        "item": "string",
        "quantity": "int64",
        "price": "double",
    }
    options = arrow_json.ReadOptions(use_threads=False), arrow_json.ParseOptions(explicit_schema=pa.schema(types))
    for what, zone, target in (
        ("ISO times", "Z", at_least(0.6)),
        ("ISO times, with rescue", "Z", at_least(0.6)),
        ("times with nine digits", "456789Z", at_least(0.3)),
        ("times with a zone name", "Z[UTC]", None),
    ):
        values = json_events(count, zone)
        lines = b"\n".join(values)
        found = _compare(
            run,
            values,
            Decoding(),
            lambda data=lines: arrow_json.read_json(pa.BufferReader(data), *options),
            "rescue" in what,
        )
        rows.append(Row(f"JSON to columns per CPU second, {what}", "pyarrow.json", "/s", *found, target))
    return rows


def avro_events(count: int) -> list[bytes]:
    """With the schema ID 1."""
    parsed, values = fastavro.parse_schema(EVENT), []
    for number in range(count):
        fastavro.schemaless_writer(buffer := io.BytesIO(), parsed, event(number))
        values.append(b"\0\0\0\0\1" + buffer.getvalue())
    return values


def decode_avro(run: Run) -> list[Row]:
    """The peer only makes a dict of each value."""
    parsed, values = fastavro.parse_schema(EVENT), avro_events(run.amount(30_000, 200))

    def peer() -> object:
        return [fastavro.schemaless_reader(io.BytesIO(each[5:]), parsed) for each in values]

    with serving() as registry:
        registry.register("events", {"schema": json.dumps(EVENT)})
        found = _compare(run, values, Decoding(format="avro", registry=registry.url), peer)
    return [Row("Avro to columns per CPU second", "fastavro alone", "/s", *found, at_least(0.6))]


def decode_protobuf(run: Run) -> list[Row]:
    """Two pipes read the same events, with schemas from a registry, and commit the same table."""
    text = """syntax = "proto3"; import "google/protobuf/timestamp.proto"; message Event { int64 id = 1;
        google.protobuf.Timestamp at = 2; string country = 3; optional string item = 4; int32 quantity = 5;
        double price = 6; }"""
    message, count = protobuf.Compiled(text)["Event"], run.amount(200_000, 200)

    def rate(kind: str, total: int, batch: int) -> float:
        with tempfile.TemporaryDirectory() as path, jjq.open(path, maintenance=False) as store:
            source = store.create_topic("events", sync="none")
            store.create_pipe("events", "table", format=kind, registry=registry.url)
            for start in range(0, total, batch):
                source.push_many(values[kind][start : start + batch])
            before = time.process_time()
            [pipe] = store.run_pipes()
            seconds = time.process_time() - before
            last = store.topic("table").read(total - 1, columns=list(event(0))).read_all().to_pylist()
            assert (pipe.rows, last) == (total, [event(total - 1)])
        return total / seconds

    with serving() as registry:
        registry.register("avro", {"schema": json.dumps(EVENT)})
        prefix = protobuf.registered(registry, text) + b"\0"
        messages = [prefix + message(**event(number)).SerializeToString() for number in range(count)]
        values = {"protobuf": messages, "avro": avro_events(count)}
        for kind in values:  # loads the libraries and compiles the schema
            rate(kind, 1, 1)
        found = run.interleave(
            {"jjq": lambda: rate("protobuf", count, 1000), "peer": lambda: rate("avro", count, 1000)}
        )
    return [Row("Protobuf to a table per CPU second", "an Avro pipe", "/s", *found.values(), at_least(1.0))]


def mirror_debezium(run: Run) -> list[Row]:
    """Both read the events, which have schemas, and commit the table. A third of them leave a large value unchanged."""
    table = debezium.Table(SimpleNamespace(push=lambda *_, **__: None), debezium.COLUMNS)
    table.columns |= {f"c{number}": debezium.TEXT for number in range(8)}
    count, others = run.amount(15_000, 100), {f"c{number}": "text" for number in range(8)}
    for op, note in (("c", "first"), ("u", "second"), ("u", debezium.UNCHANGED)):
        for number in range(count):
            table.emit(op, {"id": number, "n": number, "note": note, **others})

    def pipe(store: jjq.Store) -> None:
        store.create_pipe("events", "orders", format="debezium", partitions=2)
        store.run_pipes()

    def rate(apply: Callable[[jjq.Store], None]) -> float:
        with tempfile.TemporaryDirectory() as path, jjq.open(path, maintenance=False) as store:
            source = store.create_topic("events", sync="none")
            for start in range(0, len(table.sent), 500):
                keys, values = zip(*table.sent[start : start + 500], strict=True)
                source.push_many(values, keys=keys)
            before = time.process_time()
            apply(store)
            seconds = time.process_time() - before
            assert store.topic("orders").table()["note"].to_pylist() == ["second"] * count
        return len(table.sent) / seconds

    found = run.interleave({"jjq": lambda: rate(pipe), "peer": lambda: rate(lambda store: debezium.Query(store).run())})
    return [Row("Debezium's events to a table per CPU second", "Replica", "/s", *found.values(), at_least(0.8))]


BENCHMARKS = {
    "pipe-json": decode_json,
    "pipe-avro": decode_avro,
    "pipe-protobuf": decode_protobuf,
    "pipe-debezium": mirror_debezium,
}
