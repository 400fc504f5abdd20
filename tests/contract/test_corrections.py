"""`delete_rows`, `overwrite_topic` and `restore_topic`. tests/writers runs them on every kind of topic."""

import re
from datetime import timedelta
from itertools import pairwise

import pyarrow as pa
import pytest

import jjq
from jjq.base.clock import from_us
from jjq.plans import copies
from jjq.scans import source
from tests.readers.model import moment
from tests.support.kept_topics import keep_earlier_topics
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

PEOPLE = pa.table({"id": [1, 2, 3], "name": ["Ann", "Bob", None]})
OLD = {1: "Ann", 2: "Bob", 3: None}
with_and_without_key = pytest.mark.parametrize("key", ["id", None])


def create(store, **settings):
    topic = store.create_topic("t", schema=PEOPLE.schema, partitions=2, sync="none", **settings)
    topic.push_table(PEOPLE, key="id")
    return topic


def names(store):
    topic = store.topic("t")
    rows = topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist()
    assert len({row["id"] for row in rows}) == len(rows)
    return {row["id"]: row["name"] for row in rows}


@with_and_without_key
@pytest.mark.slow
def test_a_delete_keeps_the_rows_for_which_its_condition_is_null(store, key):
    create(store, key=key)
    assert (store.delete_rows("t", "NOT name = 'Ann'"), names(store)) == (1, {1: "Ann", 3: None})
    assert (store.delete_rows("t", "_key = '3' AND _offset >= 0"), names(store)) == (1, {1: "Ann"})
    assert (store.delete_rows("t", "true"), names(store)) == (1, {})


@with_and_without_key
def test_a_correction_with_nothing_to_do_changes_nothing(store, key):
    topic = create(store, key=key)
    store.create_subscriber("t", "s")
    before = topic.offsets()
    assert store.delete_rows("t", "name = 'Avi'") == store.delete_rows("t", "false") == 0
    assert store.restore_topic("t", moment()).id == topic.id
    assert topic.offsets() == before


@pytest.mark.slow
@with_and_without_key
def test_invalid_corrections_change_nothing(store, key):
    too_early = moment()
    topic = create(store, key=key)
    for error, call in [
        (jjq.InvalidArgument, lambda: store.delete_rows("t", None)),
        (jjq.InvalidArgument, lambda: store.delete_rows("t", "")),
        (jjq.InvalidArgument, lambda: store.delete_rows("t", 'name != "id"')),
        (jjq.InvalidArgument, lambda: store.overwrite_topic("t", None)),
        (jjq.InvalidArgument, lambda: store.overwrite_topic("t", PEOPLE, "")),
        (jjq.InvalidArgument, lambda: store.overwrite_topic("t", PEOPLE, "name >= 'A'")),
        (jjq.InvalidArgument, lambda: store.overwrite_topic("t", PEOPLE, "_offset >= 0")),
        (jjq.SchemaMismatch, lambda: store.overwrite_topic("t", PEOPLE.select(["id"]))),
        (jjq.SchemaMismatch, lambda: store.overwrite_topic("t", [{"id": 1}])),
        (jjq.SchemaMismatch, lambda: store.overwrite_topic("t", [{}])),
        (jjq.SchemaMismatch, lambda: store.overwrite_topic("t", [{"id": "one", "name": ""}])),
        (jjq.InvalidArgument, lambda: store.restore_topic("t", 0)),
        (jjq.InvalidArgument, lambda: store.restore_topic("t", "earliest")),
        (jjq.InvalidArgument, lambda: store.restore_topic("t", too_early + timedelta(days=1))),
        (jjq.DataLoss, lambda: store.restore_topic("t", too_early)),
    ]:
        with pytest.raises(error):
            call()
    assert topic.describe()["records"] == 3


@pytest.mark.slow
def test_an_overwrite_takes_lists_frames_and_readers(store, topic):
    assert store.overwrite_topic("letters", ["x", None]).read().read_all()["value"].to_pylist() == [b"x", None]
    create(store)
    for rows in (PEOPLE.to_pandas(), PEOPLE.to_reader(1), [*PEOPLE[:2].to_pylist(), {"id": 3}]):
        assert store.overwrite_topic("t", []).describe()["records"] == 0
        assert store.overwrite_topic("t", rows).read().read_all() == PEOPLE


def test_copied_records_can_still_be_read_and_trimmed_by_time(store, caplog):
    topic = create(store, retention="7 days")
    between = moment()
    topic.push({"id": 4, "name": "Di"})
    store.delete_rows("t", "id = 2")
    assert [record.levelname for record in caplog.records if record.name == "jjq.topic"] == []
    assert sorted(store.topic("t").read(end=between).read_all()["id"].to_pylist()) == [1, 3]
    store.topic("t").trim(between)
    assert names(store) == {4: "Di"}


@pytest.mark.slow
def test_a_delete_never_brings_back_an_older_value_of_a_compacted_key(store):
    create(store, cleanup_policy="compact").push({"id": 2, "name": "Rob"}, key="2")
    with pytest.raises(jjq.InvalidArgument):
        store.overwrite_topic("t", PEOPLE)  # without record keys
    store.overwrite_topic("t", [{"id": 2, "name": "Rod"}], "name > 'R'", key="id")
    with pytest.raises(jjq.InvalidArgument) as raised:
        store.delete_rows("t", "name = 'Rod'")
    assert store.delete_rows("t", re.search("_key = .*", str(raised.value))[0]) == 2
    assert names(store) == {1: "Ann", 3: None}


def test_a_keyed_restore_appends_only_the_keys_that_changed(store):
    topic = create(store, key="id")
    before = moment()
    topic.push_many([{"id": 1, "name": "wrong"}, {"id": 8}, {"id": 9}])
    topic.delete_many([2, 9])
    ends = topic.resolve("latest")
    store.restore_topic("t", before)
    changes = topic.read(ends).read_all().sort_by("id").to_pydict()
    assert changes == {"id": [1, 2, 8], "name": ["Ann", "Bob", None], "_deleted": [False, False, True]}


def test_a_restore_brings_back_the_definition_of_a_replaced_topic(store):
    old = create(store, key="id", history="36 hours", properties={"team": "shop"})
    before = moment()
    store.swap_topic(store.draft_topic("t"))
    new = store.restore_topic("t", before)
    assert (names(store), new.config, new.schema, new.partitions) == (OLD, old.config, old.schema, 2)


@pytest.mark.slow
def test_a_restore_finds_the_topic_that_was_current_despite_reverts_and_renames(store):
    create(store)
    first = moment()
    store.delete_rows("t", "id = 1")
    second = moment()
    store.revert_topic("t").push({"id": 4, "name": "Di"})
    third = moment()
    store.delete_rows("t", "true")
    store.rename_topic("t", "u")
    store.rename_topic("u", "t")
    for time, expected in [(second, {2: "Bob", 3: None}), (third, OLD | {4: "Di"})]:
        store.restore_topic("t", time)
        assert names(store) == expected
    assert store.erase_replaced("t")
    assert store.stats()["hidden"] == []
    with pytest.raises(jjq.DataLoss):
        store.restore_topic("t", first)


@pytest.mark.slow
@pytest.mark.embedded
def test_the_latest_replaced_topic_and_the_two_longest_lived_are_spared_for_a_day(store, monkeypatch):
    keep_earlier_topics(monkeypatch)
    context, ids, times = store.backend.context, [create(store).id], []
    start = clock = context.now_us()
    monkeypatch.setattr(context, "now_us", lambda: clock)
    for minutes in (2, 50, 3, 40, 4, 1):
        clock += minutes * 60_000_000
        times.append(from_us(clock - 1))
        ids.append(store.swap_topic(store.draft_topic("t", mode="overwrite")).id)
    store.maintain()
    described = store.topic("t").describe()
    assert [kept["id"] for kept in (described["replaced"], *described["replaced_earlier"])] == [ids[5], ids[3], ids[1]]
    with pytest.raises(jjq.DataLoss):  # an older topic must not stand in for a deleted one
        store.restore_topic("t", times[2])
    clock = start + 25 * 3_600_000_000
    store.maintain()
    assert {kept["id"] for kept in store.stats()["hidden"]} == {ids[3], ids[5]}


@pytest.mark.embedded
@pytest.mark.slow
def test_a_restore_from_an_earlier_replaced_topic_keeps_its_large_objects(store):
    create(store).push_file(b"photo", {"id": 4})
    point, [photo] = jjq.ReadPoint.of(store.topic("t")), store.list_objects()
    for number in (4, 1, 2):
        store.delete_rows("t", f"id = {number}")
    store.restore_topic("t", point)
    store.erase_replaced("t")
    store.maintain(grace_us=0)
    assert names(store) == OLD | {4: None}
    assert [found.references for found in store.list_objects()] == [photo.references]


@pytest.mark.slow
@with_and_without_key
@pytest.mark.parametrize("pushes_first", [False, True])
def test_a_restore_to_offsets_from_before_empty_is_refused(store, key, pushes_first):
    topic = create(store, key=key)
    before = topic.resolve("latest")
    if pushes_first:
        topic.push({"id": 4})
    topic.empty()
    topic.push({"id": 5})
    after = topic.resolve("latest")
    topic.push({"id": 6})
    with pytest.raises(jjq.DataLoss):
        store.restore_topic("t", before)
    store.restore_topic("t", after)
    assert names(store) == {5: None}


@pytest.mark.parametrize("routing", [["_partition", "_key"], ["_key"]])
@pytest.mark.slow
def test_corrected_rows_stay_in_their_range_of_time(store, caplog, routing):
    topic, limits = store.create_topic("t", schema=PEOPLE.schema, partitions=3, sync="none"), [moment()]
    for step in range(4):
        numbers = range(step * 10, step * 10 + 10)
        topic.push_many([{"id": n, "name": "old" if n % 3 == 0 else "kept"} for n in numbers], keys=list(numbers))
        limits.append(moment())
    point = jjq.ReadPoint.of(topic)
    rows = topic.read(where="name = 'old'", metadata=[*routing, "_timestamp"]).read_all().to_pylist()
    topic = store.overwrite_topic("t", [row | {"name": "new"} for row in reversed(rows)], "name > 'l'", read_at=point)
    found = [sorted(topic.read(*span).read_all()["id"].to_pylist()) for span in pairwise(limits)]
    assert found == [list(range(step * 10, step * 10 + 10)) for step in range(4)]
    assert (names(store), caplog.messages) == ({n: "kept" if n % 3 else "new" for n in range(40)}, [])


@pytest.mark.slow
def test_an_old_compacted_record_is_corrected_together_with_the_later_ones_of_its_key(store):
    topic = create(store, cleanup_policy="compact")
    moment()
    topic.push({"id": 2, "name": "Rob"}, key="2")
    bob, rob = topic.read(where="_key = '2'", metadata=["_key", "_timestamp"]).read_all().to_pylist()
    with pytest.raises(jjq.InvalidArgument):
        store.overwrite_topic("t", [bob | {"name": "Bobby"}], "name IN ('Bob', 'Bobby')")
    topic = store.overwrite_topic("t", [rob, bob | {"name": "Bobby"}], "_key = X'32'")
    assert topic.read(where="id = 2").read_all()["name"].to_pylist() == ["Bobby", "Rob"]


@pytest.mark.slow
@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.parametrize("removal", ["empty", "trim", "history"])
def test_a_restore_is_refused_if_the_earlier_rows_are_gone(store, removal):
    topic = create(store, key="id" if removal == "history" else None)
    earlier = [moment(), jjq.ReadPoint.of(topic)]
    topic.push({"id": 1, "name": "new"}, key="1")
    {"empty": topic.empty, "trim": lambda: topic.trim("latest"), "history": lambda: pass_history(store)}[removal]()
    for time in earlier:
        with pytest.raises(jjq.DataLoss):
            store.restore_topic("t", time)


def test_producer_timestamps_need_offsets_for_a_restore(store):
    topic = create(store, timestamps="producer")
    before, ends = moment(), topic.resolve("latest")
    topic.push({"id": 4}, timestamp=0)
    with pytest.raises(jjq.InvalidArgument):
        store.restore_topic("t", before)
    store.restore_topic("t", ends)
    assert names(store) == OLD


@pytest.mark.slow
@pytest.mark.embedded
def test_the_memory_of_a_copy_does_not_grow_with_the_partitions(store, monkeypatch):
    topic, rows = store.create_topic("t", schema={"n": int}, partitions=20, sync="none"), pa.table({"n": range(50_000)})
    for partition in range(20):
        topic.push_table(rows, partition=partition)
    used, write = [pa.total_allocated_bytes()], jjq.Stage.write

    def measured(*arguments, **options):
        used.append(pa.total_allocated_bytes())
        write(*arguments, **options)

    monkeypatch.setattr(jjq.Stage, "write", measured)
    monkeypatch.setattr(copies, "_STAGE_BYTES", 1 << 20)
    monkeypatch.setattr(source, "SEALED_BATCH_BYTES", 1 << 20)
    assert store.delete_rows("t", "n = 7") == 20
    assert max(used) - used[0] < 8 << 20  # the records take 24 MB
    assert store.topic("t").read().read_all() == pa.concat_tables([rows[:7], rows[8:]] * 20)


@with_and_without_key
def test_an_append_only_topic_takes_no_correction(store, key):
    topic = create(store, key=key, properties={"delta.appendOnly": "true"})
    for method, argument in [
        (store.delete_rows, "id = 1"),
        (store.overwrite_topic, []),
        (store.restore_topic, {0: 0, 1: 0}),
    ]:
        with pytest.raises(jjq.InvalidArgument):
            method("t", argument)
    assert topic.describe()["records"] == 3


@pytest.mark.slow
@with_and_without_key
def test_an_overwrite_with_a_read_point_undoes_no_later_change(store, key):
    topic = create(store, key=key)
    for change in (
        lambda: topic.push({"id": 1}),
        *([] if key else [lambda: topic.trim("latest")]),
        topic.empty,
        lambda: store.swap_topic(store.draft_topic("t", mode="overwrite")),
    ):
        point = jjq.ReadPoint.of(topic)
        change()
        with pytest.raises(jjq.CommitConflict):
            store.overwrite_topic("t", PEOPLE, read_at=point)


def test_a_restore_to_a_read_point_is_refused_after_a_trim(store):
    topic = store.create_topic("t", schema=PEOPLE.schema, sync="none")
    topic.push_table(PEOPLE)
    point = jjq.ReadPoint.of(topic)
    topic.push({"id": 4})
    topic.trim(1)
    with pytest.raises(jjq.DataLoss):
        store.restore_topic("t", point)
    assert names(store) == {2: "Bob", 3: None, 4: None}


@with_and_without_key
@pytest.mark.slow
def test_an_overwrite_does_not_detach_objects_silently(store, key, caplog):
    def rewrite(where, *metadata):
        point = jjq.ReadPoint.of(topic := store.topic("t"))
        rows = topic.read(where=where, metadata=metadata, latest_by_key=bool(key)).read_all().to_pylist()
        store.overwrite_topic("t", rows, where, read_at=point)

    def headers():
        rows = store.topic("t").read(where="id = 4", metadata=["_headers"], latest_by_key=bool(key))
        return rows.read_all()["_headers"].to_pylist()

    create(store, key=key).push_file(b"photo", {"id": 4})
    before = headers()
    with pytest.raises(jjq.InvalidArgument):
        rewrite("id > 2")
    rewrite("id > 2", "_headers", "_key", "_timestamp")
    rewrite("id < 3", "_headers", "_key", "_timestamp")
    assert (headers(), caplog.records) == (before, [])
    store.overwrite_topic("t", PEOPLE)
    assert (names(store), [record.levelname for record in caplog.records]) == (OLD, ["WARNING"])


def test_a_list_of_new_rows_takes_metadata(store):
    metadata = ["_partition", "_timestamp", "_key", "_headers"]
    rows = create(store, cleanup_policy="compact").read(metadata=metadata).read_all()
    assert store.overwrite_topic("t", rows.to_pylist()).read(metadata=metadata).read_all() == rows
    topic = store.overwrite_topic("t", [{"id": 1, "name": "Ann", "_key": "a", "_headers": {"by": "me"}}])
    [row] = topic.read(metadata=metadata).read_all().to_pylist()
    assert (row["_key"], row["_headers"]) == (b"a", [{"key": "by", "value": b"me"}])


@pytest.mark.slow
def test_broker_timestamps_of_new_rows_are_checked(store):
    def overwrite(*hours, where=None):
        times = pa.array([moment() + timedelta(hours=each) for each in hours])
        store.overwrite_topic("t", PEOPLE[: len(hours)].append_column("_timestamp", times), where)

    create(store)
    for hours in [(1,), (-1, 1), (1, -1)]:
        with pytest.raises(jjq.InvalidArgument):
            overwrite(*hours)
    overwrite(-1, -2)
    overwrite(-3, where="id = 1")
    assert store.delete_rows("t", f"_timestamp < '{(moment() - timedelta(hours=2.5)).isoformat()}'") == 1
    assert names(store) == {2: "Bob"}
