"""`Topic.change_feed` gives the rows before and after each change."""

import random
from dataclasses import replace
from datetime import date
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.engine.change_feed import earlier_records, indexes, steps
from jjq.engine.snapshots import tail_index
from tests.readers.model import moment
from tests.support.old_settings import allowing_keyed_retention
from tests.support.tables import eager_snapshots, feed_of, pass_history, snapshot_paths  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
METADATA = ["_topic", "_partition", "_offset", "_timestamp", "_key", "_headers"]
PRE, POST = "update_preimage", "update_postimage"


def create(store, *rows, **settings):
    topic = store.create_topic("t", **{"schema": {"id": int, "n": int}, "key": "id", "sync": "none"} | settings)
    for key, n in rows:
        topic.push({"id": key, "n": n, "_deleted": n is None})
    return topic


def feed(topic, *arguments, **options):
    return [tuple(row.values()) for row in topic.change_feed(*arguments, **options).read_all().to_pylist()]


def test_each_kind_of_change_has_its_images(store):
    topic = create(store, (1, 10), (1, 11), (2, None), (1, None), (1, None), (1, 12))
    expected = [(1, 10, "insert", 0), (1, 10, PRE, 1), (1, 11, POST, 1), (1, 11, "delete", 3), (1, 12, "insert", 5)]
    assert feed(topic, metadata=["_offset"]) == expected
    assert feed(topic, 3, 5, ["n"]) == [(11, "delete")]
    assert feed(topic, -1, columns=["_change_type"]) == [("insert",)]
    assert feed(topic, 2, 3) == feed(topic, "latest") == []


def test_where_tests_each_image(store):
    topic = create(store)
    for n in range(3):  # sealed files, whose statistics rule out the earlier values
        topic.push_table(pa.table({"id": [1, 2], "n": [n, n]}), writer_id="w", batch_id=n)
    assert feed(topic, columns=["id"], where="n = 1") == [(1, POST), (2, POST), (1, PRE), (2, PRE)]
    assert feed(topic, where=f"_offset IN (1, 5) AND _change_type != '{POST}'") == [(2, 0, "insert"), (2, 1, PRE)]
    assert feed(topic, where="id = 3") == []


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("sequence_by", [None, "n"])
@pytest.mark.parametrize("key_type", [int, str])
@pytest.mark.slow
def test_rows_do_not_depend_on_ranges_steps_indexes_or_snapshots(reopen, monkeypatch, key_type, sequence_by, seed):
    store, chance, records = reopen(maintenance=False), random.Random(seed), []
    schema = {"id": key_type, "n": int, "tags": pa.list_(pa.float64())}
    topic = create(store, schema=schema, sequence_by=sequence_by, partitions=2, history="1d")
    monkeypatch.setattr(indexes, "_SEARCH_ROWS", 0)
    for turn in range(8):
        start = topic.resolve("latest")
        rows = [
            {"id": key_type(chance.randrange(16)), "n": turn + chance.randrange(5), "tags": [chance.random()]}
            | {"_deleted": chance.random() < 0.3}
            for _ in range(30)
        ]
        topic.push_many(rows, headers=[{"turn": str(turn)}] * len(rows))
        records += topic.read(start, metadata=METADATA).read_all().to_pylist()
        whole = sorted(feed_of(records, sequence_by), key=lambda row: row["_partition"])
        for is_latest in (True, False, False):
            for module, name, small in (
                (steps, "STEP_BYTES", 1000),
                (steps, "EARLIER_BYTES", 700),
                (steps, "_COSTLY_RATIO", -1),
                (earlier_records, "_LOOKUP_ROWS", 0),
                (earlier_records, "_SCAN_BYTES", 1),
                (earlier_records, "_GAP_BYTES", 0),
                (indexes, "_SEARCH_FROM", 0),
                (tail_index, "MAX_BYTES", 500),
            ):
                monkeypatch.setattr(module, name, chance.choice([small, 1 << 20]))
            first = start if is_latest else {at.partition: chance.randint(at.start, at.end) for at in topic.offsets()}
            found = topic.change_feed(first, metadata=METADATA).read_all().to_pylist()
            assert found == [row for row in whole if row["_offset"] >= first[row["_partition"]]]
        if turn in (2, 4):
            assert (store.maintain() if turn == 2 else pass_history(store)).snapshots


@pytest.mark.embedded
@pytest.mark.parametrize(
    "values", ["abc", [-1.5, 0.0, 2.0], [*map(Decimal, "123")], [date(2026, 1, n) for n in (1, 2, 3)]]
)
def test_late_change_gives_no_row(store, values):
    schema = {"id": pa.int8(), "part": str, "n": pa.array(values).type}
    topic = create(store, schema=schema, key=["id", "part"], sequence_by="n")
    topic.push_many([{"id": 1, "part": "a", "n": values[at]} for at in (1, 0, 2)])
    assert feed(topic, 1, columns=["n"]) == [(values[1], PRE), (values[2], POST)]


def test_earlier_values_have_the_current_columns(store):
    topic = create(store, (1, 10), (2, 20), schema={"id": pa.int16(), "n": pa.int32()})
    store.maintain()
    topic.push_table(pa.table({"id": [1, 1 << 40], "n": [1 << 40, 0], "note": ["a", "b"]}), merge_schema=True)
    assert feed(topic, 2) == [(1, 10, None, PRE), (1, 1 << 40, "a", POST), (1 << 40, 0, "b", "insert")]


def test_base_gives_inserts_and_has_no_earlier_changes(store):
    time, topic = moment(), create(store, (1, 10), (1, 11), (2, 20), (2, None), history="1d")
    pass_history(store)
    topic.delete(1)
    assert feed(topic) == [(1, 11, "insert"), (1, 11, "delete")]
    assert feed(topic, 4) == feed(topic, 2, on_data_loss="skip") == [(1, 11, "delete")]
    for asked in ({"start": 2}, {"start": time}, {"end": 2}, {"end": time}):
        with pytest.raises(jjq.DataLoss):
            feed(topic, **asked)


def test_expired_earlier_values_are_a_loss(store):
    with allowing_keyed_retention():
        topic = create(store, (1, 10), retention="1 ms")
    moment()
    store.maintain()
    store.alter_topic("t", retention=None)
    topic.push({"id": 1, "n": 11})
    for start in ("earliest", 1):
        with pytest.raises(jjq.DataLoss):
            topic.change_feed(start)
        assert feed(topic, start, on_data_loss="skip") == [(1, 11, "insert")]


def test_emptied_topic_starts_a_new_feed(store, caplog):
    topic, time = create(store, (1, 10)), moment()
    topic.empty()
    point = jjq.ReadPoint.of(topic)
    topic.push({"id": 1, "n": 11})
    assert (feed(topic), len(caplog.records)) == ([(1, 11, "insert")], 0)
    for start in (0, 1, time):
        with pytest.raises(jjq.DataLoss):
            topic.change_feed(start)
    assert feed(topic, 1, on_data_loss="skip") == [(1, 11, "insert")]
    assert feed(topic, point) == [(1, 11, "insert")]


@pytest.mark.embedded
def test_missing_snapshot_is_replaced_by_the_log(store):
    topic = create(store, (1, 10), (2, 20))
    store.maintain()
    snapshot_paths(store)[0].unlink()
    topic.delete(1)
    assert feed(topic, 2) == [(1, 10, "delete")]


def test_own_change_type_column_is_refused(store):
    with pytest.raises(jjq.InvalidArgument):
        create(store, schema={"id": int, "_Change_Type": str}).change_feed()


@pytest.mark.parametrize("options", [{"columns": ["m"]}, {"where": "m = 1"}, {"where": 1}, {"start": 1, "end": 0}])
def test_invalid_arguments_are_refused(store, options):
    with pytest.raises(jjq.InvalidArgument):
        create(store, (1, 10)).change_feed(**options)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["delete", "overwrite", "revert", "empty"])
def test_start_before_a_correction_is_a_loss_without_the_replaced_topic(store, caplog, change):
    store.create_topic("t", schema={"n": int}).push_many([{"n": 1}, {"n": 2}, {"n": 3}])
    if change == "revert":
        store.delete_rows("t", "n = 3")
    before = [jjq.ReadPoint.of(store.topic("t")), moment()]
    {
        "delete": lambda: store.delete_rows("t", "n = 1"),
        "overwrite": lambda: store.overwrite_topic("t", [{"n": 0}], where="n < 2"),
        "revert": lambda: store.revert_topic("t"),
        "empty": store.topic("t").empty,
    }[change]()
    store.erase_replaced("t")
    topic = store.topic("t")
    after = [jjq.ReadPoint.of(topic), moment()]
    topic.push({"n": 4})
    for start in before:
        with pytest.raises(jjq.DataLoss):
            topic.change_feed(start)
    assert feed(topic, before[0], on_data_loss="skip") == feed(topic)
    caplog.clear()
    assert ([feed(topic, start) for start in after], caplog.text) == ([[(4, "insert")]] * 2, "")
    assert (feed(topic, after[0].ends), len(caplog.records)) == ([(4, "insert")], change != "empty")


def test_read_points_include_late_changes_and_times_warn(store, caplog):
    topic = create(store, (1, 10), timestamps="producer")
    start, time = jjq.ReadPoint.from_json(jjq.ReadPoint.of(topic).to_json()), moment()
    topic.push({"id": 1, "n": 11}, timestamp=time.replace(year=2020))
    end = jjq.ReadPoint.of(topic)
    topic.delete(1)
    assert (feed(topic, start, end), len(caplog.records)) == ([(1, 10, PRE), (1, 11, POST)], 0)
    assert (feed(topic, time), len(caplog.records)) == ([(1, 11, "delete")], 1)


def test_read_point_follows_a_rename_and_new_partitions(store):
    point = jjq.ReadPoint.of(store.create_topic("t", schema={"n": int}))
    store.rename_topic("t", "u")
    topic = store.alter_topic("u", partitions=2)
    topic.push({"n": 1}, partition=1)
    assert (feed(topic, point), feed(topic, end=point)) == ([(1, "insert")], [])
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("other").change_feed(point)
    with pytest.raises(jjq.DataLoss):
        topic.change_feed(replace(point, places=((5, 0),)))


@pytest.mark.parametrize("change", ["recreate", "rename"])
@pytest.mark.slow
def test_feed_warns_if_it_starts_before_the_topic_got_its_name(store, caplog, change):
    store.create_topic("u", schema={"id": int, "n": int}, key="id")
    point, before = jjq.ReadPoint.of(create(store, (1, 10))), moment()
    store.delete_topic("t")
    topic = create(store) if change == "recreate" else store.rename_topic("u", "t")
    after = moment()
    topic.push({"id": 2, "n": 20})
    assert (feed(topic), feed(topic, after), caplog.text) == ([(2, 20, "insert")], [(2, 20, "insert")], "")
    assert (feed(topic, before), caplog.text.count("ReadPoint")) == ([(2, 20, "insert")], 1)
    with pytest.raises(jjq.DataLoss):
        topic.change_feed(point)
