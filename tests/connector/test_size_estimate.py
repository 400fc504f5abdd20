"""The size that the catalog reports for a scan, against the bytes of its rows in Spark."""

import numpy as np
import pyarrow as pa
import pytest

from jjq import DataLoss
from jjq.scans.source import LogAccess
from pyspark_jjq.adapter import size
from tests.support.adapter_requests import USERS, Adapter, call, literal
from tests.support.cold import maintain
from tests.support.costs import WIDTHS, counting
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

ROWS = 4000
ID_BYTES, ROW_BYTES = 16, 24 + 4  # without the text of the name
IS_RED = call("CONTAINS", "name", literal("string", b"red"))  # statistics cannot rule this out


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(size, "_WINDOW_ROWS", 50)
    monkeypatch.setattr(size, "_WINDOW_BYTES", 4 << 10)


def users(names, first=0):
    return pa.table({"id": range(first, first + len(names)), "name": names}, USERS)


def estimate(store, *filters, name="t", columns=("id", "name"), **arguments):
    adapter = Adapter(store)
    return adapter.ask("size", table=adapter.table(name, **arguments), columns=columns, filters=filters)["bytes"]


def spark_bytes(names):
    return sum(ROW_BYTES + len(name) for name in names)


@pytest.mark.parametrize("compression", [None, "zstd"])
@pytest.mark.parametrize("key", [None, "id"])
@pytest.mark.slow
def test_only_the_selected_columns_count_however_well_they_compress(store, key, compression):
    noise = np.random.default_rng(1).integers(0, 2**62, ROWS)
    table = users(["x" * 20] * ROWS).append_column("noise", [noise]).append_column("page", [["y" * 500] * ROWS])
    store.create_topic("t", schema=table.schema, key=key, compression=compression).push_table(table)
    assert estimate(store, columns=["id"]) == estimate(store, columns=["noise"]) == ROWS * ID_BYTES
    assert estimate(store) == pytest.approx(ROWS * (ROW_BYTES + 20), rel=0.01)
    assert estimate(store, columns=["page"]) == pytest.approx(ROWS * (16 + 4 + 500), rel=0.01)


@pytest.mark.parametrize(
    "is_red",
    [lambda n: n % 10 == 0, lambda n: 1000 <= n < 1400, lambda n: n % 125 >= 100, lambda n: 3000 <= n < 3040],
    ids=["scattered", "together", "at the end of each partition", "between two windows"],
)
@pytest.mark.slow
def test_a_filter_reduces_the_size_but_hardly_below_that_of_its_rows(store, is_red):
    names = ["a red one" if is_red(n) else "a tan one" for n in range(ROWS)]
    topic = store.create_topic("t", schema=USERS, partitions=32)
    for partition in range(32):
        topic.push_table(users(names[partition * 125 :][:125]), partition=partition)
    actual = spark_bytes(name for name in names if "red" in name)
    assert 0.8 * actual <= estimate(store, IS_RED) <= actual + 0.15 * spark_bytes(names)


@pytest.mark.embedded
def test_statistics_rule_out_files(store):
    topic = store.create_topic("t", schema=USERS)
    for batch in range(4):
        topic.push_table(users(["x"] * 1000, first=1000 * batch), writer_id="w", batch_id=batch)
    assert estimate(store, call("<", "id", literal("long", "0")), columns=["id"]) == 0


@pytest.mark.slow
@pytest.mark.embedded
def test_a_few_long_values_are_found(store):
    topic, short, long = store.create_topic("t", schema=USERS), ["x"] * ROWS, ["y" * 100_000] * 10
    for batch, names in enumerate([short, long]):
        topic.push_table(users(names), writer_id="w", batch_id=batch)
    assert estimate(store) == pytest.approx(spark_bytes(short + long), rel=0.3)


@pytest.mark.slow
@pytest.mark.usefixtures("eager_snapshots")
def test_a_keyed_table_is_measured_by_its_current_rows(store):
    topic = store.create_topic("t", schema=USERS, key="id", history="1 day")
    for name in (*["tan"] * 9, "dark red"):
        topic.push_table(users([name] * 400))
    maintain(store)
    current = pytest.approx(spark_bytes(["dark red"] * 400), rel=0.01)
    assert estimate(store, IS_RED) == current
    assert estimate(store, IS_RED, name="changes/t") < spark_bytes(["tan"] * ROWS) / 4
    pass_history(store)
    assert estimate(store, IS_RED) == current
    keys = call("IN", "id", *(literal("long", str(n)) for n in range(100)))
    assert estimate(store, keys) == pytest.approx(spark_bytes(["dark red"] * 100), rel=0.01)


@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.slow
def test_a_compacted_topic_includes_its_base(store):
    topic = store.create_topic("t", schema=USERS, cleanup_policy="compact", history="1 day")
    topic.push_table(users(["red" * 10] * 400), key="id")
    pass_history(store)
    assert topic.offsets()[0].start == 400
    assert estimate(store, IS_RED) == pytest.approx(spark_bytes(["red" * 10] * 400), rel=0.01)


def test_a_change_feed_counts_both_images_whatever_its_filter(store):
    topic = store.create_topic("t", schema=USERS, key="id")
    for name in ("red", "tan"):
        topic.push_table(users([name] * 400))
    adapter, options = Adapter(store), {"readChangeFeed": "true"}
    table = adapter.table("t", options=options)
    found = adapter.ask("size", table=table, options=options, columns=["id", "name"], filters=[IS_RED])["bytes"]
    assert found == pytest.approx(2 * spark_bytes(["red"] * 800), rel=0.01)


@pytest.mark.embedded
def test_an_unreadable_sample_is_left_to_the_scan(store, monkeypatch):
    def lost(*_):
        raise DataLoss("expired")

    store.create_topic("t", schema=USERS).push_table(users(["red"] * ROWS))
    monkeypatch.setattr(LogAccess, "read", lost)
    assert estimate(store, IS_RED) >= spark_bytes(["red"] * ROWS)


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("rows", "columns", "reads"), [(10 * ROWS, ["name"], 32), (20, ["name"], 1), (ROWS, ["id"], 0)]
)
@pytest.mark.slow
def test_the_sample_is_bounded(store, monkeypatch, rows, columns, reads):
    store.create_topic("t", schema=USERS, partitions=4).push_table(users(["red"] * rows), key="id")
    seen, read = [], LogAccess.read
    monkeypatch.setattr(LogAccess, "read", lambda log, slices, *rest: seen.extend(slices) or read(log, slices, *rest))
    estimate(store, call("IS_NOT_NULL", columns[0]), columns=columns)
    assert len(seen) == reads
    assert all(piece.end - piece.start <= 50 for piece in seen)


@pytest.mark.slow
@pytest.mark.embedded
def test_round_trips_do_not_grow_with_the_partitions(shared):
    store, found = shared.open(), []
    for partitions in WIDTHS:
        store.create_topic("t", schema=USERS, partitions=partitions).push_table(users(["red"] * ROWS), key="id")
        estimate(store)
        with counting() as costs:
            estimate(store, IS_RED)
        found.append(costs.round_trips)
        store.delete_topic("t")
    assert found[1] <= found[0] <= 32 + 12  # one for each window, and those of the plan
