"""The setting `history`: old changes go, and the table stays whole."""

import io
import time
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from tests.support.old_settings import allowing_keyed_retention
from tests.support.tables import eager_snapshots, files_with, pass_history, read_log  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
SCHEMA = {"id": int, "name": str, "version": int}
EVERYTHING = ["_partition", "_offset", "_timestamp", "_key", "_headers"]


def create(store, **settings):
    return store.create_topic("t", **{"schema": SCHEMA, "key": "id", "history": "30d", "sync": "none"} | settings)


def push(topic, name, ids, version=1):
    topic.push_many([{"id": n, "name": name, "version": version} for n in ids], headers=[{"h": name}] * len(ids))


def names(topic, **options):
    return {row["id"]: row["name"] for row in topic.table(**options).to_pylist()}


def now():
    time.sleep(0.002)
    moment = datetime.now(UTC)
    time.sleep(0.002)
    return moment


@pytest.mark.slow
def test_the_table_outlives_its_records(store):
    topic = create(store, partitions=3)
    push(topic, "old", range(20))
    push(topic, "new", range(10))
    topic.delete_many([0, 19])
    expected, ends = topic.table(metadata=EVERYTHING), topic.resolve("latest")
    assert store.maintain().expired == 0
    assert pass_history(store).expired_records == 32
    assert (topic.resolve("earliest"), len(read_log(topic))) == (ends, 0)
    assert topic.table(metadata=EVERYTHING).equals(expected)
    push(topic, "newest", [1, 19])
    topic.delete(2)
    for _ in range(2):
        assert names(topic) == {n: "newest" if n in (1, 19) else "new" if n < 10 else "old" for n in [1, *range(3, 20)]}
        assert topic.get_many([1, 2, 3, 11])["name"].to_pylist() == ["newest", "new", "old"]
        pass_history(store)
    assert store.verify().ok


def test_states_before_the_base_raise_data_loss(store):
    topic = create(store)
    push(topic, "a", [1, 2])
    early = now()
    push(topic, "b", [2])
    pass_history(store)
    late = now()
    push(topic, "c", [3])
    for options in ({"end": early}, {"end": 2}, {"start": early}, {"end": early, "on_data_loss": "skip"}):
        with pytest.raises(jjq.DataLoss):
            topic.table(**options)
    with pytest.raises(jjq.DataLoss):
        topic.read(0)
    assert names(topic, end=late) == names(topic, end=3) == {1: "a", 2: "b"}
    assert (names(topic, start=late), names(topic, start=1)) == ({3: "c"}, {2: "b", 3: "c"})


def test_a_time_between_staging_and_a_commit_in_the_base_raises_data_loss(store):
    topic = create(store)
    push(topic, "a", [1])
    with store.stage() as stage:
        stage.write(topic, pa.table({"id": [2]}))
        staged, between = stage.finish(), now()
        store.commit(staged)
    pass_history(store)
    with pytest.raises(jjq.DataLoss):
        topic.table(between)


def test_a_group_that_is_reset_to_the_beginning_gets_the_base(store):
    push(topic := create(store), "a", [1, 1])
    pass_history(store)
    assert topic.describe()["snapshot_bytes"] > topic.describe()["bytes"] == 0
    for start, offset in (("latest", 2), ("earliest", 0)):
        store.reset_group("g", start, topic="t", create=True)
        assert [each.position for each in store.group("g").partitions] == [offset]


def test_compacted_topics_keep_the_last_record_of_each_record_key(store):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day", partitions=2)
    topic.push_many([b"1", b"2", b"3", None, b"5"], keys=["a", "b", "a", "b", None], partition=1)
    pass_history(store)
    with pytest.raises(jjq.InvalidArgument):
        topic.table()
    assert topic.table(on_data_loss="skip").select(["value", "_offset"]).to_pylist() == [{"value": b"3", "_offset": 2}]
    assert (topic.get("a", on_data_loss="skip"), topic.get("b", on_data_loss="skip")) == (b"3", None)
    topic.push(None, key="a", partition=0)
    with pytest.raises(jjq.KeyMoved):
        topic.table(on_data_loss="skip")


@pytest.mark.slow
@pytest.mark.parametrize("maintain", [jjq.Store.maintain, pass_history], ids=["cache", "base"])
def test_snapshots_do_not_revive_a_key_that_was_deleted_in_another_partition(store, maintain):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day", partitions=2)
    topic.push_many([b"old", b"kept"], keys=["moved", "kept"], partition=0)
    topic.push_many([None, b"x", None], keys=["moved", "gone", "gone"], partition=1)
    for _ in range(2):
        assert maintain(store).snapshots
        with pytest.raises(jjq.KeyMoved):
            topic.get("moved")
        topic.push_many([b"y", None] * 2, keys=["gone"] * 4, partition=1)
    topic.push(None, key="moved", partition=0)
    pass_history(store)
    assert topic.table()["value"].to_pylist() == [b"kept"]
    assert store.verify().ok


def test_a_base_erases_the_deleted_record_keys_of_a_later_cache(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        settings = {"history": "1 ms", "partitions": 2, "segment_rows": 2, "retention_waits": True}
        topic = store.create_topic("t", cleanup_policy="compact", **settings)
        topic.push_many([b"x", None], keys=["secret"] * 2, partition=0)
        slow = store.create_subscriber("t", "slow", start="earliest")
        time.sleep(0.003)
        topic.push_many([b"1", b"2"], keys=["a", "b"], partition=0)
        assert store.maintain().snapshots == 1
        slow.seek({0: 2})
        pass_history(store)
        assert (topic.offsets()[0].start, files_with(tmp_path, b"secret")) == (2, [])
        assert topic.table()["value"].to_pylist() == [b"1", b"2"]


def test_retention_waits_holds_the_history(store):
    topic = create(store, retention_waits=True)
    with store.create_subscriber("t", "slow") as subscriber:
        push(topic, "a", [1, 1])
        report = pass_history(store)
        assert (len(report.waiting), topic.offsets()[0].start) == (1, 0)
        assert len(subscriber.poll(timeout=5)) == 2
        subscriber.commit()
        assert (pass_history(store).waiting, topic.offsets()[0].start, names(topic)) == ([], 2, {1: "a"})


def test_large_objects_live_as_long_as_their_rows(store):
    topic = create(store)
    for n, content in [(1, b"replaced"), (1, b"kept"), (2, b"deleted later")]:
        topic.push_file(io.BytesIO(content), {"id": n})
    for expected in ([4, 13], [4], []):
        pass_history(store)
        assert sorted(each.bytes for each in store.list_objects()) == expected
        topic.delete(2) if len(expected) == 2 else topic.empty()


def test_retention_in_place_of_the_history_drops_the_base(store):
    topic = create(store)
    topic.push_file(io.BytesIO(b"content"), {"id": 1})
    pass_history(store)
    push(topic, "a", [2])
    with allowing_keyed_retention():
        store.alter_topic("t", history=None, retention="1 ms")
    time.sleep(0.003)
    assert store.maintain(grace_us=0).errors == []
    assert (store.list_objects(), topic.describe()["snapshot_bytes"], names(topic, on_data_loss="skip")) == ([], 0, {})
    with pytest.raises(jjq.DataLoss):
        topic.table()


def test_the_base_stays_without_a_history_and_goes_with_empty(store):
    topic = create(store)
    push(topic, "a", [1])
    pass_history(store)
    store.alter_topic("t", history=None)
    store.maintain(grace_us=0)
    assert names(topic) == {1: "a"}
    topic.empty()
    assert (names(topic), topic.get(1)) == ({}, None)
    push(topic, "b", [2, 3])
    topic.delete_many([2, 3])
    pass_history(store)
    assert (names(topic), topic.get(2), store.verify().ok) == ({}, None, True)


def test_records_that_expired_before_the_history_are_still_reported(store):
    with allowing_keyed_retention():
        topic = create(store, history=None, retention="1 ms")
    push(topic, "lost", [1])
    time.sleep(0.003)
    store.maintain()
    store.alter_topic("t", retention=None, history="1 day")
    push(topic, "a", [2])
    pass_history(store)
    for read in (topic.table, lambda: topic.get(1)):
        with pytest.raises(jjq.DataLoss):
            read()
    assert names(topic, on_data_loss="skip") == names(topic, start=1) == {2: "a"}


@pytest.mark.parametrize(
    "settings",
    [{"retention": "1 day"}, {"retention_bytes": 1}, {"ephemeral": True}, {"history": 30}],
    ids=str,
)
def test_history_of_a_keyed_topic_rules_out_retention(store, settings):
    with pytest.raises(jjq.InvalidArgument):
        create(store, **settings)
