"""The read of a MERGE's target, given the keys that the JVM would send."""

import random
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace

import pyarrow as pa
import pytest

from jjq import ReadPoint
from jjq.format.key_sets import KeySet
from jjq.plans.inserts import find_collision
from pyspark_jjq.adapter import merges
from tests.support.adapter_requests import Adapter, Merge
from tests.support.copies import copies_of, only_copies, settle
from tests.support.merges import SCHEMA, random_rows


def numbers(store, count, **settings):
    topic = store.create_topic("t", schema={"id": int}, key="id", **settings)
    topic.push_table(pa.table({"id": range(count)}))
    return topic


@pytest.mark.slow
@pytest.mark.parametrize("key", [["id"], ["region", "id"], None])
def test_rows_are_those_with_the_keys_at_the_read_point(store, key):
    generator = random.Random(1)
    topic = store.create_topic("t", schema=SCHEMA, key=key, partitions=3)
    topic.push_table(random_rows(generator, 80, key or ()))
    methods = set()
    for names in [key or ["id"]] * 4 + [["day"], ["region", "day"], ["total", "region"]]:
        merge = Merge(store)
        table_rows = topic.read(latest_by_key=bool(key)).read_all().to_pylist()
        topic.push_table(random_rows(generator, 10, key or ()))
        store.maintain()
        keys = random_rows(generator, 20).select(names)
        null_safe = generator.sample(names, generator.randint(0, len(names)))
        expected_rows = []
        for row in table_rows:
            can_match = all(row[name] is not None or name in null_safe for name in names)
            if can_match and {name: row[name] for name in names} in keys.to_pylist():
                expected_rows.append(row)
        method, rows = merge.read(keys, null_safe)
        assert rows == sorted(expected_rows, key=repr)
        methods.add(method)
    assert methods == ({"lookup", "filter"} if key else {"filter"})


@pytest.mark.slow
@pytest.mark.sampled(8)
@pytest.mark.embedded
@pytest.mark.parametrize(
    "values",
    [
        pa.array([True, False]),
        pa.array([-1, 2], pa.int8()),
        pa.array(["ü" * 200, "a"]),
        pa.array([b"\xff\x00", b""]),
        pa.array([Decimal("1.50"), Decimal("-2.00")], pa.decimal128(30, 2)),
        pa.array([date(1, 1, 1), date(2026, 1, 1)]),
        pa.array([datetime(2026, 1, 1, tzinfo=UTC), datetime(1960, 1, 1, tzinfo=UTC)]),
        pa.array([1, 2], pa.timestamp("us")),
    ],
    ids=lambda values: str(values.type),
)
def test_each_type_of_key_is_found_by_filter_and_by_lookup(store, values):
    rows = pa.table({"id": values})
    store.create_topic("t", schema=rows.schema, key="id").push_table(rows, writer_id="sealed", batch_id=0)
    assert Adapter(store).ask("merge_target", table=Merge(store).table)["comparable"] == ["id"]
    for method in ("filter", "lookup"):
        assert Merge(store).read(rows[:1]) == (method, rows[:1].to_pylist())


def test_filter_skips_the_files_without_the_keys(store):
    topic = store.create_topic("t", schema={"id": int})
    for number in range(5):
        with store.stage() as stage:
            stage.write(topic, pa.table({"id": range(100 * number, 100 * number + 100)}))
            store.commit(stage.finish())
    _, tasks = Merge(store).plan({"id": [400, 99]}).attachment
    assert sorted((block.start, block.end) for task in tasks for block in task.value) == [(0, 100), (400, 500)]


@pytest.mark.slow
def test_only_repeated_merges_build_a_copy(store):
    topic = numbers(store, 2000, partitions=2)
    keys = {"id": range(0, 2000, 10)}
    assert Merge(store).read(keys)[0] == "filter"
    inserted_keys = KeySet([pa.array([b"%d" % -number for number in range(1, 200)])])
    assert find_collision(topic, ReadPoint.of(topic), inserted_keys) is None
    settle(topic)
    assert copies_of(topic) == []
    for _ in range(3):
        Merge(store).read(keys)
        settle(topic)
    with only_copies():
        method, rows = Merge(store).read(keys)
    assert (method, len(rows)) == ("lookup", 200)


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("limit", "value"),
    [
        ("MAX_LOOKUP_KEYS", 9),
        ("MAX_LOOKUP_BYTES", 79),
        ("DISK", SimpleNamespace(capacity=lambda: SimpleNamespace(bytes=100))),
    ],
)
def test_beyond_a_limit_the_driver_reads_no_rows(store, monkeypatch, limit, value):
    numbers(store, 100)
    monkeypatch.setattr(merges, limit, value)
    for _ in range(2):
        assert Merge(store).read({"id": range(10)}) == ("filter", [{"id": number} for number in range(10)])


@pytest.mark.slow
@pytest.mark.embedded
def test_first_merge_looks_up_few_keys_of_a_large_table(store):
    numbers(store, 120_000).push_table(pa.table({"id": range(120_000)}))
    store.maintain()
    assert Merge(store).read({"id": [7, -1]}) == ("lookup", [{"id": 7}])
