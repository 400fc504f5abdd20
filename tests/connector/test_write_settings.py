"""What a write's options give its table and its version: a key, the settings of `toTable`, and `userMetadata`."""

import pyarrow as pa
import pytest
from pyspark.sql import types as t
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from pyspark_jjq import versions
from pyspark_jjq.adapter.history import list_history
from pyspark_jjq.write.backfills import USER_METADATA
from tests.support.adapter_requests import ID, NAME, USERS, Adapter, call, literal
from tests.support.writers import micro_batch, run_task, save, sink

ROWS = pa.record_batch({"id": [1, 2], "name": ["Ann", "Bob"]}, USERS)
DAY_US = 86_400_000_000
FOLDED = t.StringType("UTF8_LCASE")


def start_stream(store, **options):
    """Plan the first micro-batch of a `toTable` into `t`."""
    adapter = Adapter(store)
    schema = from_arrow_schema(USERS)
    return adapter.writer(schema, streaming=True, table=adapter.table("t"), options=options, is_first=True)


def test_to_table_gives_its_settings_to_the_table_that_it_has_created(store, caplog):
    Adapter(store).create("t", ID, NAME, for_stream=True)
    writer = start_stream(store, retention="2 days", compression="lz4")
    properties = {"sql.streaming.queryId": "query", "streaming.sql.batchId": "0"}
    writer.commit([run_task(writer, [ROWS], properties=properties)], 0)
    config = store.topic("t").config
    assert (config.retention_us, config.compression, config.properties) == (2 * DAY_US, "lz4", ())
    assert not [message for message in caplog.messages if "retention" in message]


@pytest.mark.parametrize("origin", ["CREATE TABLE", "an earlier stream", "toTable, and then a push"])
def test_to_table_leaves_the_settings_of_an_existing_table(store, origin):
    Adapter(store).create("t", ID, NAME, for_stream=origin != "CREATE TABLE")
    if origin == "an earlier stream":
        start_stream(store)
    if origin == "toTable, and then a push":
        store.topic("t").push({"id": 1})
    start_stream(store, retention="2 days")
    config = store.topic("t").config
    assert (config.retention_us, config.properties) == (None, ())


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_history_has_the_user_metadata_of_each_write(store, key):
    session = {USER_METADATA: "session"}
    save(sink(store, key=key, userMetadata=" Zoë's load\\u 7 "), ROWS, properties=session)
    save(sink(store), ROWS)
    save(sink(store), ROWS, overwrite=True, properties=session, source="elsewhere")
    micro_batch(sink(store, userMetadata="stream"), [ROWS])
    adapter = Adapter(store)
    adapter.ask("delete", table=adapter.table("t"), where=[call("=", "id", literal("long", "1"))], session=session)
    adapter.ask("truncate", table=adapter.table("t"), session={USER_METADATA: "reset"})

    history = list_history(store.topic("t"), 6)
    texts = [version["userMetadata"] for version in history]
    assert texts == ["reset", "session", "stream", "session", None, " Zoë's load\\u 7 "]
    assert history[1]["operationMetrics"] == {"numDeletedRows": "1" if key else "2"}


@pytest.mark.embedded
@pytest.mark.parametrize("text", ["a\0b", "x" * 100_001], ids=["NUL", "long"])
def test_unstorable_user_metadata_is_refused_before_the_write(store, text):
    with pytest.raises(jjq.InvalidArgument):
        sink(store, userMetadata=text).writer(from_arrow_schema(USERS), False)
    assert not store.topics()


@pytest.mark.sampled(fast=1)
@pytest.mark.embedded
@pytest.mark.parametrize("kind", [FOLDED, t.VariantType(), t.StructType([t.StructField("first", FOLDED)])], ids=str)
def test_new_key_on_an_inexact_column_is_refused_by_every_interface(store, kind):
    adapter = Adapter(store)
    column = t.StructField("name", kind)
    schema = t.StructType([ID, column])
    adapter.create("plain", ID, column)
    stored_schema = store.topic("plain").schema
    alteration = {"table": adapter.table("plain"), "schema": schema.json(), "properties": {"key": "name"}}
    attempts = [
        lambda: sink(store, key="name").writer(schema, False),
        lambda: sink(store, key="name").writer(schema, True),
        lambda: sink(store, key="name").streamWriter(schema, False),
        lambda: adapter.create("t", ID, column, properties={"key": "id,name"}),
        lambda: adapter.ask("prepare", name="plain", replace=True, loaded=False, **alteration),
        lambda: adapter.ask("alter", **alteration),
        lambda: store.alter_topic("plain", key="name"),
        lambda: store.create_topic("t", schema=stored_schema, key="name"),
    ]
    for attempt in attempts:
        with pytest.raises(jjq.SchemaMismatch, match="compared as bytes"):
            attempt()
    assert store.stats()["hidden"] == []
    assert [topic.name for topic in store.topics()] == ["plain"]
    assert store.alter_topic("plain", key="id").key == ("id",)


@pytest.mark.embedded
def test_existing_key_cannot_get_a_collation(store):
    adapter = Adapter(store)
    adapter.create("t", ID, NAME, properties={"key": "name"})
    schema = t.StructType([ID, t.StructField("name", FOLDED)])
    with pytest.raises(jjq.SchemaMismatch, match="compared as bytes"):
        adapter.ask("alter", table=adapter.table("t"), schema=schema.json(), properties={})
    with pytest.raises(jjq.SchemaMismatch, match="compared as bytes"):
        sink(store, overwriteSchema=True).writer(t.StructType([*schema, t.StructField("age", t.LongType())]), True)


@pytest.mark.embedded
@pytest.mark.parametrize(("tag", "warning_count"), [("jjq-merge-without-evolution", 0), (None, 1)])
def test_merge_into_is_refused_only_if_spark_would_drop_its_evolution(store, monkeypatch, caplog, tag, warning_count):
    def begin(job_tags):
        request = {"table": adapter.table("t"), "moment": {}, "sql": None, "merged_columns": ["id", "name", "age"]}
        adapter.ask("begin", session={"spark.job.tags": job_tags}, **request)

    monkeypatch.setattr(versions, "SPARK", (4, 0))
    adapter = Adapter(store)
    adapter.create("t", ID, NAME)
    with pytest.raises(jjq.InvalidArgument):
        begin("other,session-1-jjq-merge-with-evolution")
    begin(tag)
    assert len(caplog.records) == warning_count
