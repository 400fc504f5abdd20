"""The plan behind UPDATE, MERGE and DELETE on a topic without a key."""

import random

import pyarrow as pa
import pytest

import jjq
from jjq.plans.plan import WriterBatch
from tests.support.kept_segments import start
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

METADATA = ["_partition", "_key", "_headers", "_timestamp"]


def numbers(store):
    assert "drafts" not in store.topic("t").describe()
    return store.topic("t").read().read_all()["n"].to_pylist()


def create(store, **settings):
    topic = store.create_topic("t", schema={"n": int}, **settings)
    topic.push_many([{"n": n} for n in range(3)], keys=["a", "b", "a"])
    return topic


@pytest.mark.slow
def test_edited_records_keep_their_order_metadata_and_objects(store):
    topic, draw = store.create_topic("t", schema={"n": int}, partitions=3), random.Random(1)
    topic.push_file(b"photo", {"n": 0}, partition=0)
    for n in range(6):
        topic.push_table(pa.table({"n": range(n * 5, n * 5 + 5)}), key="n", partition=n % 3, writer_id="w", batch_id=n)
    edits, expected = [], []
    for row in topic.read(metadata=[*METADATA, "_offset"]).read_all().to_pylist():
        offset, new = row.pop("_offset"), draw.choice([row["n"], row["n"] + 100, None]) if edits else -1
        edits += [(row["_partition"], offset, new)] * (new != row["n"])
        expected += [row | {"n": new}] * (new is not None)
    start(store, edits)()
    assert store.topic("t").read(metadata=METADATA).read_all().to_pylist() == expected
    store.erase_replaced("t")
    store.maintain(grace_us=0)
    with store.open_object(expected[0]["_headers"][0]["value"]) as file:
        assert file.read() == b"photo"


@pytest.mark.slow
def test_without_edits_rows_are_appended_once_even_beside_a_consumer(store, monkeypatch):
    monkeypatch.setattr("jjq.engine.swaps.continuation.WAIT_S", 0)
    topic, batch = create(store), WriterBatch("w", 1)
    first, concurrent = start(store, [], [3]), start(store, [], [3])
    first()
    with pytest.raises(jjq.CommitConflict):
        concurrent()
    store.create_subscriber("t", "s")
    start(store, [], [4], batch)()
    assert start(store, [(0, 4, 9)], [], batch)().duplicate
    with pytest.raises(jjq.TopicInUse):
        start(store, [(0, 3, None), (0, 4, 9)], [5])()
    assert (numbers(store), store.topic("t").id) == ([0, 1, 2, 3, 4], topic.id)
    assert topic.versions()[0].operation == "load"


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda store: store.topic("t").trim({0: 1}), [1, 2]),
        (lambda store: store.delete_rows("t", "n = 0"), [1, 2]),
        (lambda store: store.redact("t", "n = 1"), [0, None, 2]),
        (lambda store: store.alter_topic("t", add_columns={"m": int}), [0, 1, 2]),
    ],
)
def test_a_change_since_the_read_is_a_conflict(store, change, left):
    create(store)
    commit = start(store, [(0, 1, 9)], [7])
    change(store)
    with pytest.raises(jjq.CommitConflict):
        commit()
    assert numbers(store) == left


@pytest.mark.slow
@pytest.mark.embedded
def test_misplaced_edits_and_the_return_of_a_compacted_value_are_refused(store):
    create(store, cleanup_policy="compact")
    for edits in ([(0, 1, 9), (0, 0, 9)], [(0, 1, 9), (0, 1, 8)], [(0, 3, 9)], [(0, 2, None)]):
        with pytest.raises((jjq.InvalidArgument, jjq.CommitConflict)):
            start(store, edits)()
    start(store, [(0, 0, None), (0, 2, 9)])()
    assert numbers(store) == [1, 9]


@pytest.mark.embedded
@pytest.mark.usefixtures("eager_snapshots")
def test_records_in_a_base_are_edited_by_their_offsets(store):
    topic = create(store, cleanup_policy="compact", history="1 day")
    pass_history(store)
    topic.push({"n": 3}, key="c")
    assert topic.offsets()[0].start == 3
    start(store, [(0, 1, None), (0, 2, 8), (0, 3, 9)])()
    assert numbers(store) == [8, 9]
