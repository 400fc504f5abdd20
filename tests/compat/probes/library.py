"""A program that uses the Python API on an embedded or a remote store."""

import asyncio
import contextlib
import dataclasses
import io
import tempfile
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa

import jjq
from tests.compat.harness import (
    broker,
)
from tests.compat.recordings import shape

Steps = Iterator[tuple[str, Any]]
TABLE = pa.table({"city": ["Oslo", "Lima", "東京", "Bern"], "number": [1, 2, 3, 2**60 + 1]})
SETTINGS = {
    "sync": "interval",
    "sync_interval_ms": 50,
    "segment_bytes": "2MB",
    "segment_rows": 1000,
    "segment_age": "1 hour",
    "retention": "7 days",
    "retention_bytes": "1GB",
    "retention_segments": 9,
    "retention_waits": True,
    "timestamps": "producer",
    "compression": "lz4",
    "max_record_bytes": "1MB",
    "max_batch_bytes": "8MB",
}


def plain(value: Any) -> Any:
    """Converts a result of the API to JSON values."""
    if value is None or isinstance(value, str | int | float):
        return value
    if dataclasses.is_dataclass(value):
        return {each.name: plain(getattr(value, each.name)) for each in dataclasses.fields(value)}
    if hasattr(value, "_asdict"):
        return plain(value._asdict())
    if isinstance(value, pa.Schema):
        return [[field.name, str(field.type)] for field in value]
    if isinstance(value, pa.RecordBatchReader):
        return plain(value.read_all().to_pylist())
    if isinstance(value, Mapping):
        return {str(key): plain(each) for key, each in value.items()}
    if isinstance(value, Iterable) and not isinstance(value, bytes):
        return [plain(each) for each in value]
    return str(value)


def failure(call: Callable[..., Any], *arguments: Any) -> dict[str, Any] | None:
    try:
        call(*arguments)
    except jjq.JjqError as error:
        return {"class": type(error).__name__, "code": error.code, "details": shape(error.details)}
    return None


def topics(store: jjq.Store) -> Steps:
    log = store.create_topic("log")
    yield "push", [log.push(b"a"), log.push(b"b", key="k"), log.push(b"\xff", headers={"h": b"v"})]
    yield "push_many", log.push_many([b"c", b"d"], keys=[b"x", None])
    yield "push_many atomic", log.push_many([b"e"], atomic=True)
    with store.producer(linger_ms=1) as producer:
        yield "producer", producer.push("log", b"f").result(60)
    yield "read", log.read(1, 4)
    yield "records", log.records(log.plan(0, 1, 3))
    yield "read_slices", [row for batch in store.read_slices(log.plan(0, 0, 2)) for row in batch.to_pylist()]
    yield "offsets", [log.offsets(), store.offsets(["log"]), log.resolve(-2), log.offset_for_timestamp(0)]
    yield "segments", shape(log.segments()[0].to_dict())
    yield "describe", shape(log.describe())
    yield "default settings", log.config.to_dict()
    yield "settings", store.create_topic("other", **SETTINGS).config.to_dict()
    yield "alter_topic", store.alter_topic("other", partitions=2, retention=None).partitions
    store.delete_topic("other")
    yield "topics", [each.name for each in store.topics()]


def transactions(store: jjq.Store) -> Steps:
    typed = store.create_topic("typed", partitions=3, schema=TABLE.schema)
    yield "push_table", typed.push_table(TABLE, key="city")
    yield "push row", typed.push({"city": "Rome"}, partition=1)
    yield "duplicate", [typed.push_table(TABLE, partition=0, writer_id="w", batch_id=1).duplicate for _ in range(2)]
    with store.stage() as stage:
        stage.write(typed, TABLE[:1], partition=2)
        yield "commit", store.commit(stage.finish(), "w", 2)
    with store.stage() as stage:
        stage.write("typed", TABLE)
        store.discard(stage.finish())
    yield "read typed", typed.read(metadata=["_partition", "_offset", "_key"])
    yield "writers", store.writers()
    yield "reset_writer", store.reset_writer("w")
    files = store.create_topic("files")
    yield "push_file", files.push_file(io.BytesIO(b"content"), b"label")
    (record,) = files.records(files.plan(0, 0, 1))
    with store.open_object(record) as content:
        yield "open_object", [record, content.read(), store.list_objects()]
    files.push(b"later", delay=60)
    yield "delay header", next(files.records(files.plan(0, 1, 2))).headers


def consumers(store: jjq.Store) -> Steps:
    store.create_subscriber("log", "reader").close()
    with store.subscriber("reader") as subscriber:
        yield "peek and pop", [subscriber.peek(), subscriber.pop()]
        yield "poll", subscriber.poll(2)
        subscriber.commit()
        subscriber.sleep()
        subscriber.wakeup()
        yield "lag", subscriber.lag()
        subscriber.seek(-1)
        yield "seek", subscriber.positions()
    with store.channel("log", "workers", create=True, max_attempts=1, ack_timeout="1 hour") as channel:
        first, second = channel.receive(2)
        yield "receive", [first.record, first.attempts, channel.consumers()]
        first.touch()
        first.ack()
        second.requeue(reason="failed")
        yield "counts", channel.counts()
        yield "revive", [channel.dead_letter, channel.revive()]
        channel.pause()
        yield "paused channel", [channel.paused, channel.receive()]
        channel.unpause()
        channel.empty()
        yield "empty channel", channel.receive()
    yield "consumer names", [each.name for each in (*store.subscribers(), *store.channels())]
    store.delete_subscriber("reader")
    store.delete_channel("log", "workers")
    with contextlib.closing(store.pubsub()) as pubsub:
        pubsub.subscribe("news")
        yield "publish", store.publish("news", b"hello")
        yield "get_message", [pubsub.get_message(60), pubsub.get_message(60)]
        yield "pubsub counts", [store.pubsub_channels(), store.pubsub_numsub("news"), store.pubsub_numpat()]


def administration(store: jjq.Store) -> Steps:
    log = store.topic("log")
    yield "stats", shape(store.stats())
    yield "maintain", shape(store.maintain().to_dict())
    yield "verify", store.verify().problems
    log.pause()
    yield "paused topic", log.paused
    log.empty()
    yield "data loss", failure(log.plan, 0, 0, 1)
    yield "missing topic", failure(store.topic, "missing")
    yield "missing subscriber", failure(store.subscriber, "reader")
    yield "missing channel", failure(store.channel, "log", "workers")
    yield "existing topic", failure(store.create_topic, "log")
    yield "invalid name", failure(store.create_topic, "")
    yield "wrong type", failure(store.topic("typed").push, {"number": "text"})


def since_0_2(store: jjq.Store) -> Steps:
    merged = store.create_topic("merged", schema={"number": "int32"})
    merged.push({"number": 1}, key=7)
    merged.push_table(TABLE, merge_schema=True)
    yield "merge_schema", [merged.schema, merged.read(metadata=["_key"])]
    yield "topic_by_id", store.topic_by_id(merged.id).name
    yield "topic_on_first_use", store.topic_on_first_use("first", lambda topic: topic.push(b"a")).name
    with store.create_subscriber("merged", "described") as subscriber:
        yield "describe subscriber", shape(subscriber.describe())
    with store.channel("merged", "described", create=True) as channel:
        yield "describe channel", shape(channel.describe())
        yield "expired", channel.receive(max_bytes=1)[0].expired
    yield "brokers", store.brokers()
    yield "cold_status", store.cold_status()


def since_0_3(store: jjq.Store) -> Steps:
    keyed = store.create_topic("keyed", schema=TABLE.schema, key="city", partitions=3)
    yield "declared key", [keyed.key, keyed.schema, keyed.config.to_dict()]
    yield "keyed push", [keyed.push_table(TABLE), keyed.push({"city": "Oslo", "number": 5})]
    yield "delete", [keyed.delete("Lima"), keyed.delete_many(["Bern"])]
    yield "changes", keyed.read(columns=["number"], metadata=["_key"])
    yield "latest_by_key", keyed.read(latest_by_key=True)
    yield "null key", failure(keyed.push, {"number": 1})


def since_0_4(store: jjq.Store) -> Steps:
    stock = store.create_topic("stock", schema=TABLE.schema, key="city", sequence_by="number", history="30d")
    stock.push_table(TABLE)
    stock.push({"city": "Lima", "number": 0})
    yield "get", [stock.get("Lima"), stock.get("Rome"), stock.get_many(["Bern", "Oslo"]).to_pylist()]
    yield "table", [stock.table().to_pylist(), stock.table(end=2, columns=["number"]).to_pylist()]
    raw = store.create_topic("raw")
    yield "create_pipe", shape(plain(store.create_pipe("raw", "piped", key="id")))
    store.pause_pipe("piped")
    yield "pipes", [(each.name, each.state, each.dead) for each in store.pipes()]
    store.delete_pipe("piped")
    yield "missing pipe", failure(store.pipe, "piped")
    raw.push_many([b"a", b"b", b"c"])
    yield "reset_group", store.reset_group("readers", 1, topic="raw", create=True)
    store.delete_group("readers")
    yield "groups", store.groups()
    yield "trim", [raw.trim(2), raw.read(columns=["value"])]


def since_0_5(store: jjq.Store) -> Steps:
    store.create_topic("prices", schema={"number": "int32"}, comment="Net", properties={"a": "b"}).push({"number": 1})
    yield "change_columns", store.alter_topic("prices", change_columns={"number": "int64"}).schema
    (draft := store.draft_topic("prices", mode="overwrite")).push_many([{"number": 2}, {"number": 3}])
    prices = store.swap_topic(draft)
    yield "swap_topic", [prices.name, prices.config.comment, prices.read(columns=["number"], where="number > 2")]
    prices.push({"number": 4})
    yield "revert after a write", failure(store.revert_topic, "prices")
    yield "revert_topic", store.revert_topic("prices", force=True).read(columns=["number"])
    yield "erase_replaced", [store.erase_replaced("prices"), failure(store.revert_topic, "prices")]
    yield "rename_topic", store.rename_topic("prices", "sales.prices").name
    yield "namespaces", [store.create_namespace("sales"), store.namespaces(), store.delete_namespace("sales")]
    point = jjq.ReadPoint.of(store.topic("keyed"))
    for name in ("conditional commit", "conflicting commit"):
        with store.stage() as stage:
            stage.write("keyed", TABLE[:1])
            yield name, failure(lambda files: store.commit(files, read_at=[point]), stage.finish())
    store.create_topic("json").push_many([b'{"id": 1}', b'{"id": 2}', b'{"id": [3]}'])
    store.create_pipe("json", "decoded")
    store.run_pipes()
    yield "alter_pipe", store.alter_pipe("decoded", on_error="rescue").on_error
    yield "rebuild_pipe", store.rebuild_pipe("decoded").rescued
    yield "rescued values", store.topic("decoded").read(columns=["id", "_rescued"])


def since_0_6(store: jjq.Store) -> Steps:
    for name, settings in (("towns", {"key": "city"}), ("trips", {})):
        (topic := store.create_topic(name, schema=TABLE.schema, **settings)).push_table(TABLE)
        point, query = jjq.ReadPoint.of(topic), f"SELECT city, number FROM {name} WHERE number > ? ORDER BY 2"
        yield f"delete_rows {name}", [store.delete_rows(name, "number = 2"), store.sql(query, [0]).fetchall()]
        store.restore_topic(name, point)
        yield f"restore_topic {name}", store.sql(query, [0]).fetchall()
        store.overwrite_topic(name, [{"city": "Oslo", "number": 7}], where="city = 'Oslo'")
        yield f"overwrite_topic {name}", store.sql(query, [2]).fetchall()
    yield "change_feed", store.topic("towns").change_feed({0: 4}, metadata=["_offset"])
    yield "sql that writes", failure(store.sql, "DELETE FROM towns")


def since_0_7(store: jjq.Store) -> Steps:
    (topic := store.create_topic("visits", schema=TABLE.schema)).push_table(TABLE)
    yield "contains", topic.read(where="contains(city, 'sl')")
    yield "redact", [store.redact("visits", "number = 1"), store.redact("visits", "number = 2", columns=["city"])]
    yield "redacted rows", topic.read()
    point = jjq.ReadPoint.of(topic)
    yield "load", store.overwrite_topic("visits", [{"city": "Rome", "number": 9}], "number = 9").id == topic.id
    yield "change_feed from a point", topic.change_feed(point, metadata=["_offset"])
    yield "revert of a load", store.revert_topic("visits").read()
    yield "replaced_earlier", shape(store.overwrite_topic("visits", TABLE).describe()["replaced_earlier"])


def since_0_8(store: jjq.Store) -> Steps:
    (topic := store.create_topic("versioned", schema=TABLE.schema)).push_table(TABLE, writer_id="versions", batch_id=0)
    store.delete_rows("versioned", "number = 1")
    versions = (topic := store.topic("versioned")).versions(2)
    yield "versions", [(each.version, each.operation, each.rows_added, each.rows_removed) for each in versions]
    yield "fields of a version", shape(plain(versions[0]))
    yield "read of a version", topic.read(version=versions[1].version)
    yield "restore of a version", store.restore_topic("versioned", version=versions[1].version).read()


def since_0_9(store: jjq.Store) -> Steps:
    job = dataclasses.make_dataclass("Job", [("number", int)])
    store.create_topic("settled", schema=job).push_many([job(1), job(2)])
    channel = store.channel("settled", "work", create=True, max_attempts=1, dead_letter="rejected")
    rejected, released = channel.receive(2)
    yield "reject", rejected.reject(reason="invalid")
    yield "release", released.release()
    handled, stop = [], threading.Event()

    def handle(delivery: Any) -> None:
        handled.append((delivery.record.to(job).number, delivery.attempts))
        stop.set()

    yield "run", channel.run(handle, stop=stop)
    yield "handled jobs", handled
    yield "rejected jobs", store.topic("rejected").read().read_all()["number"].to_pylist()


def since_0_10(store: jjq.Store) -> Steps:
    (topic := store.create_topic("continued", schema=TABLE.schema)).push_table(TABLE)
    with store.create_subscriber("continued", "continuing", start=0) as subscriber:
        yield "correction ahead of a subscriber", failure(store.delete_rows, "continued", "number = 1")
        subscriber.pop()
        yield "correction behind a subscriber", store.delete_rows("continued", "number = 1")
        topic.push({"city": "Rome", "number": 5})
        city = dataclasses.make_dataclass("City", [("city", str), ("number", int)])
        yield "records after a correction", [record.to(city, pushed_as="dict") for record in subscriber.poll(9)]
    reordered = {"number": int, "city": str}
    yield "exist_ok in another order", store.create_topic("continued", schema=reordered, exist_ok=True).schema
    yield "abort of an unknown transaction", failure(store.abort_transaction, "unknown")


def since_0_11(store: jjq.Store) -> Steps:
    (topic := store.create_topic("committed", schema=TABLE.schema, key="number")).push_table(TABLE)
    store.delete_rows("committed", "number = 1")
    yield "versions in a feed", topic.change_feed(metadata=["_commit_version"])
    yield "times in a feed", topic.change_feed(metadata=["_commit_timestamp"]).schema
    yield "feed of one version", topic.change_feed(starting_version=2, ending_version=2)
    yield "feed from a future version", failure(lambda: topic.change_feed(starting_version=9))


def since_0_12(store: jjq.Store) -> Steps:
    topic = store.create_topic("exported", schema=TABLE.schema)
    topic.push_table(TABLE)
    with tempfile.TemporaryDirectory() as copy:
        yield "first Delta export", store.export_delta("exported", copy, partition_by="city")
        yield "Delta export without changes", store.export_delta("exported", copy)
        topic.push({"city": "Rome", "number": 5})
        yield "Delta export of an append", store.export_delta("exported", copy)
        yield "Delta export of another topic", failure(store.export_delta, "committed", copy)


def since_0_13(store: jjq.Store) -> Steps:
    with tempfile.TemporaryDirectory() as copy:
        options = {"partition_by": "day(_timestamp)", "metadata": ["_timestamp"]}
        yield "Delta export by day", store.export_delta("exported", copy, **options)
    yield "retire an unknown job", store.retire_job("unknown")


def since_0_15(store: jjq.Store) -> Steps:
    yield from read_shortcuts(store)
    yield from filter_parameters(store)
    yield from json_columns(store)
    yield from chosen_revivals(store)


def read_shortcuts(store: jjq.Store) -> Steps:
    topic = store.create_topic("counted", schema=TABLE.schema, key="city")
    topic.push_table(TABLE)
    yield "name in store", ["counted" in store, "missing" in store]
    yield "apush", asyncio.run(topic.apush({"city": "Oslo", "number": 5}))
    yield "aget", [asyncio.run(topic.aget(city, columns=["number"])) for city in ("Oslo", "Rome")]
    yield "aget_many", asyncio.run(topic.aget_many(["Lima", "Oslo"])).to_pylist()
    yield "count", [topic.count(latest_by_key=False), topic.count(latest_by_key=True)]
    yield "head", topic.head(2, latest_by_key=False, columns=["city"]).to_pylist()
    yield "to_polars", topic.to_polars(latest_by_key=True, where="number = 5").to_dicts()
    yield "params of a feed", topic.change_feed(where="city = ?", params=["Oslo"])


def filter_parameters(store: jjq.Store) -> Steps:
    topic = store.create_topic("filtered", schema=TABLE.schema)
    topic.push_table(TABLE)
    yield "positional params", topic.read(where="city = ? OR number = ?", params=["Oslo", 2**60 + 1])
    yield "named params", topic.read(where="city IN $cities", params={"cities": ["Lima", "O'Fallon"]})
    yield "empty list in params", topic.count(where="city NOT IN ?", params=[[]])
    yield "too few params", failure(lambda: topic.count(where="city = ? OR city = ?", params=["Oslo"]))
    yield "params of a delete", store.delete_rows("filtered", "number = ?", params=[1])
    yield "params of a redaction", store.redact("filtered", "number = ?", params=[2])
    topic = store.overwrite_topic("filtered", [{"city": "Bern", "number": 4}], "city = ?", params=["Bern"])
    yield "params of an overwrite", topic.read()
    identified = store.create_topic("identified", schema={"id": uuid.UUID})
    identified.push_many([{"id": uuid.UUID(int=number)} for number in range(3)])
    yield "UUIDs in params", identified.count(where="id IN ?", params=[[uuid.UUID(int=1), uuid.UUID(int=2)]])


def json_columns(store: jjq.Store) -> Steps:
    event = dataclasses.make_dataclass("Event", [("details", dict[str, Any])])
    topic = store.create_topic("detailed", schema=event)
    topic.push(event({"city": "東京", "numbers": [1, None]}))
    yield "JSON column", [topic.schema, topic.read()]
    yield "dict that JSON would change", failure(topic.push, event({1: "a"}))
    with store.create_subscriber("detailed", "restoring", start=0) as subscriber:
        yield "dict from a subscriber", subscriber.pop(timeout=timedelta(minutes=1)).to(event)
    with store.channel("detailed", "restoring", create=True) as channel:
        yield "dict from a channel", channel.receive(timeout=timedelta(minutes=1))[0].record.to(event)


def chosen_revivals(store: jjq.Store) -> Steps:
    topic = store.create_topic("revived")
    topic.push_many([b"a", b"b", b"c"])
    with store.channel("revived", "work", create=True, max_attempts=2) as channel:
        for delivery in channel.receive(3):
            delivery.reject()
        yield "problem of dead letters", [reader["problems"] for reader in store.stats("revived")["readers"]]
        yield "revive an unknown offset", failure(channel.revive, [0, 9])
        yield "revive chosen offsets", [channel.revive([]), channel.revive([1]), channel.revive([1])]
        tomorrow = datetime.now(UTC) + timedelta(days=1)
        channel.receive()[0].requeue(delay=tomorrow)
        topic.push(b"later", delay=tomorrow)
        yield "revive the others", channel.revive()
        yield "records that are due", [delivery.record.value for delivery in channel.receive(9)]


def since_0_16(store: jjq.Store) -> Steps:
    yield from added_keys(store)
    yield from frames_as_lists(store)
    yield from structs_as_json(store)


def added_keys(store: jjq.Store) -> Steps:
    store.create_topic("unkeyed", schema=TABLE.schema).push_table(TABLE)
    topic = store.alter_topic("unkeyed", key="city", partitions=2, history="7 days")
    yield "add a key", [topic.key, topic.partitions, topic.config.to_dict(), topic.get("Lima")]
    yield "add the same key again", store.alter_topic("unkeyed", key="city").id == topic.id
    yield "change an added key", failure(lambda: store.alter_topic("unkeyed", key="number"))
    yield "revert an added key", store.revert_topic("unkeyed").key

    store.create_topic("repeating", schema=TABLE.schema).push_table(pa.concat_tables([TABLE, TABLE]))
    yield "add a key that repeats", failure(lambda: store.alter_topic("repeating", key="city"))

    store.create_topic("consumed", schema=TABLE.schema).push_table(TABLE)
    with store.create_subscriber("consumed", "blocking"):
        yield "add a key beside a subscriber", failure(lambda: store.alter_topic("consumed", key="city"))


def frames_as_lists(store: jjq.Store) -> Steps:
    import pandas as pd
    import polars as pl

    topic = store.create_topic("listed", schema=TABLE.schema, key="city")
    topic.push_table(TABLE)
    yield "long list in params", topic.count(where="number IN ?", params=[list(range(2, 50_000))])
    cities = {"city": ["Oslo", "Lima", "Rome"]}
    lists = {
        "pandas frame": pd.DataFrame(cities),
        "Polars series": pl.Series(cities["city"]),
        "Arrow array": pa.array(cities["city"]),
    }
    for kind, values in lists.items():
        yield f"{kind} in params", topic.read(where="city NOT IN ?", params=[values])
        yield f"{kind} of keys", topic.get_many(values).to_pylist()
    yield "frame of column names", topic.read(columns=pl.DataFrame({"name": ["number"]}))


def structs_as_json(store: jjq.Store) -> Steps:
    import polars as pl

    topic = store.create_topic("structured", schema={"details": dict})
    rows = [{"details": {"city": "東京", "numbers": [1, None]}}]
    topic.push_table(pa.Table.from_pylist(rows))
    topic.push_table(pl.DataFrame(rows))
    yield "structs in a JSON column", topic.read()
    yield "text that is not a JSON object", failure(topic.push, {"details": "ping"})


def since_0_17(store: jjq.Store) -> Steps:
    import pandas as pd

    topic = store.create_topic("measured", schema={"id": int, "x": float})
    topic.push_many([{"id": 1, "x": 1.0}, {"id": 2, "x": 2.0}])
    yield "NaN of pandas in params", topic.count(where="x NOT IN ?", params=[pd.Series([1.0, None])])
    topic.pause()
    yield "add a key to a paused topic", store.alter_topic("measured", key="id").paused


def since_0_18(store: jjq.Store) -> Steps:
    yield from current_rows(store)
    yield from corrected_feeds(store)
    yield from erasures(store)


def current_rows(store: jjq.Store) -> Steps:
    topic = store.create_topic("current", schema=TABLE.schema, key="city")
    topic.push_table(TABLE)
    topic.delete("Lima")
    yield "current rows by default", [topic.count(), topic.head(9).to_pylist(), topic.to_polars().to_dicts()]
    yield "keyed topic as a table", pa.table(topic).to_pylist()
    yield "retention of a keyed topic", failure(lambda: store.alter_topic("current", retention="7 days"))
    compacted = store.create_topic("compacted", partitions=2, cleanup_policy="compact")
    compacted.push(b"a", key="k", partition=1)
    yield "delete in a partition", [compacted.delete("k", partition=1), compacted.delete_many(["j"], partition=0)]


def corrected_feeds(store: jjq.Store) -> Steps:
    topic = store.create_topic("crossed", schema=TABLE.schema, history="7 days", retention="30 days")
    topic.push_table(TABLE)
    point = jjq.ReadPoint.of(topic)
    store.delete_rows("crossed", "number = 2")
    topic = store.overwrite_topic("crossed", [{"city": "Oslo", "number": 7}], "city = 'Oslo'")
    yield "history without a key", topic.config.to_dict()
    yield "feed across corrections", topic.change_feed(point, metadata=["_commit_version"])
    yield "offsets after corrections", [topic.offsets(), topic.read(metadata=["_offset"])]
    reverted = store.revert_topic("crossed")
    yield "revert as a copy", [reverted.id == point.topic_id, reverted.offsets(), reverted.read()]


def erasures(store: jjq.Store) -> Steps:
    yield "vacuum", store.vacuum("current", 0)
    topic = store.topic("current")
    yield "read of a base", [topic.read(), topic.read(topic.resolve("earliest"))]
    yield "new subscriber before a base", failure(store.create_subscriber, "current", "late")
    store.vacuum("crossed", 0)
    yield "revert after a vacuum", failure(store.revert_topic, "crossed")


def observe(store: jjq.Store) -> dict[str, Any]:
    groups = [topics, transactions, consumers, administration]
    groups += [since_0_2, since_0_3, since_0_4, since_0_5, since_0_6, since_0_7, since_0_8, since_0_9, since_0_10]
    groups += [since_0_11, since_0_12, since_0_13, since_0_15, since_0_16, since_0_17, since_0_18]
    with store:
        return {name: plain(value) for group in groups for name, value in group(store)}


def embedded(directory: Path) -> dict[str, Any]:
    return observe(jjq.open(directory / "store", maintenance=False))


def remote(directory: Path) -> dict[str, Any]:
    with broker(directory / "store", "--no-http") as addresses:
        return observe(jjq.connect(addresses["flight"]))
