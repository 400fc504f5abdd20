"""`count`, `head` and the frames of a keyed topic give its current rows, unless the call asks for the log."""

import time
from datetime import UTC, datetime

import duckdb
import polars as pl
import pyarrow as pa
import pytest

import jjq
from tests.support.tables import pass_history

ROWS = [{"id": 1, "cents": 150}]
LOGGED_CENTS = [100, 200, 150, None]


@pytest.fixture
def orders(store):
    topic = store.create_topic("orders", schema={"id": int, "cents": int}, key="id", history="1 day", sync="none")
    topic.push_many([{"id": 1, "cents": 100}, {"id": 2, "cents": 200}, *ROWS])
    topic.delete(2)
    return topic


def rows_of(topic, **options):
    """Return the rows that all five calls agree on."""
    rows = topic.head(100, **options).to_pylist()
    assert topic.count(**options) == len(rows)
    assert topic.to_polars(**options).to_dicts() == rows
    assert topic.scan_polars(**options).collect().to_dicts() == rows
    assert pa.Table.from_pandas(topic.to_pandas(**options)).to_pylist() == rows
    return rows


def cents_of(topic, **options):
    return [row["cents"] for row in rows_of(topic, **options)]


def moment():
    time.sleep(0.002)
    now = datetime.now(UTC)
    time.sleep(0.002)
    return now


def test_keyed_topic_gives_its_current_rows(orders, caplog):
    assert rows_of(orders) == ROWS
    assert pa.table(orders).to_pylist() == ROWS
    assert pl.DataFrame(orders).to_dicts() == ROWS
    assert duckdb.sql("SELECT * FROM orders").fetchall() == [(1, 150)]
    assert duckdb.from_arrow(orders).fetchall() == [(1, 150)]
    assert orders.read().read_all()["cents"].to_pylist() == LOGGED_CENTS
    assert not caplog.records


@pytest.mark.embedded
@pytest.mark.parametrize(
    "options",
    [
        {"start": "earliest"},
        {"start": 0},
        {"start": "-1 hour"},
        {"latest_by_key": False},
        {"columns": ["cents", "_deleted"]},
        {"metadata": ["_offset"]},
        {"where": "_OFFSET >= 0"},
        {"where": "`_deleted` OR id > ?", "params": [0]},
    ],
    ids=str,
)
def test_call_that_asks_for_the_log_gets_it(orders, options):
    assert cents_of(orders, **options) == LOGGED_CENTS
    assert orders.scan_polars(**options).select("cents").collect()["cents"].to_list() == LOGGED_CENTS


@pytest.mark.slow
@pytest.mark.embedded
def test_other_options_select_among_the_current_rows(orders):
    assert cents_of(orders, where="cents < 150") == []
    assert cents_of(orders, where="id > 0 /* _deleted */ -- _offset") == [150]
    assert cents_of(orders, metadata=["_partition", "_key"]) == [150]
    assert cents_of(orders, partitions=[0], on_data_loss="skip") == [150]
    assert cents_of(orders, metadata=["_offset"], latest_by_key=True) == [150]
    assert rows_of(orders, columns=["cents"]) == [{"cents": 150}]


@pytest.mark.embedded
def test_text_or_nested_field_does_not_ask_for_the_log(store):
    topic = store.create_topic("t", schema={"id": int, "note": str, "source": {"_offset": int}}, key="id")
    topic.push_many([{"id": 1, "note": "_deleted", "source": {"_offset": 7}}] * 2)
    assert topic.count(where="note = '_deleted'") == 1
    assert topic.count(where="source._offset = 7") == 1


def test_end_or_version_gives_the_rows_of_that_time(orders):
    version = orders.versions(1)[0].version
    earlier = moment()
    orders.push({"id": 1, "cents": 175})
    assert cents_of(orders, end=3) == [200, 150]
    assert rows_of(orders, end=earlier) == ROWS
    assert rows_of(orders, version=version) == ROWS


def test_rows_of_a_base_are_included(store, orders):
    pass_history(store, "orders")
    assert rows_of(orders) == ROWS
    assert orders.to_pandas(latest_by_key=False)["cents"].tolist() == [row["cents"] for row in ROWS]
    assert orders.count("earliest") == len(ROWS)
    assert orders.count(orders.resolve("earliest")) == 0


def test_overwrite_from_a_read_keeps_the_rows_of_a_base(store, orders):
    store.vacuum("orders", hours=0)
    point = jjq.ReadPoint.of(orders)
    store.overwrite_topic("orders", orders.read(), read_at=point)
    assert rows_of(store.topic("orders")) == ROWS


def test_changes_cannot_end_within_the_base(store, orders):
    before_last_row = moment()
    orders.push({"id": 9, "cents": 9})
    pass_history(store, "orders")
    for end in (before_last_row, dict.fromkeys(range(orders.partitions), 1)):
        with pytest.raises(jjq.DataLoss):
            orders.to_pandas(end=end, latest_by_key=False)
    assert orders.count(end=before_last_row, latest_by_key=False, on_data_loss="skip") == 0
    assert orders.count(end=moment(), latest_by_key=False) == len(ROWS) + 1


def test_earlier_handles_and_versions_of_a_topic_that_got_a_key(store):
    topic = store.create_topic("t", schema={"id": int, "cents": int}, sync="none")
    topic.push({"id": 1, "cents": 100})
    version = topic.versions(1)[0].version
    earlier = moment()
    keyed = store.alter_topic("t", key="id")
    keyed.push(ROWS[0])
    for read in (topic.count, topic.head, topic.to_pandas, topic.scan_polars, lambda: pa.table(topic)):
        with pytest.raises(jjq.TopicDeleted):
            read()
    assert rows_of(keyed) == ROWS
    assert cents_of(keyed, version=version) == [100]
    assert cents_of(keyed, end=earlier) == [100]


@pytest.mark.embedded
def test_compacted_topic_without_a_declared_key_gives_its_records(store):
    topic = store.create_topic("t", cleanup_policy="compact")
    topic.push_many([b"old", b"new"], keys=["a", "a"])
    assert topic.count() == 2
    assert topic.count(latest_by_key=True) == 1


@pytest.mark.slow
def test_compacted_topic_gives_the_rows_of_its_base(store, caplog):
    topic = store.create_topic("t", schema={"cents": int}, cleanup_policy="compact", history="1 day", partitions=2)
    topic.push_many([{"cents": cents} for cents in (1, 2, 3, 4)], keys=["a", "b", "c", "a"])
    pass_history(store)
    topic.push_many([{"cents": 5}, {"cents": 6}], keys=["b", "d"])
    assert sorted(cents_of(topic)) == [2, 3, 4, 5, 6]
    assert sorted(cents_of(topic, where="cents IN (1, 3, 6)")) == [3, 6]
    assert sorted(cents_of(topic, version=topic.versions(1)[0].version)) == [2, 3, 4, 5, 6]
    assert not caplog.records


def test_pushed_topic_is_copied_with_its_base(store, orders):
    orders.push({"id": 3, "cents": 300})
    pass_history(store, "orders")
    orders.delete(3)
    copy = store.create_topic("copy", schema={"id": int, "cents": int}, key="id", sync="none")
    copy.push_table(orders)
    assert rows_of(copy) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("is_staged", [False, True])
def test_pushed_topic_is_copied_with_its_deletes(store, orders, is_staged):
    copy = store.create_topic("copy", schema={"id": int, "cents": int}, key="id", sync="none")
    copy.push({"id": 2, "cents": 200})
    if is_staged:
        with store.stage() as stage:
            stage.write(copy, orders)
            store.commit(stage.finish())
    else:
        copy.push_table(orders)
    assert rows_of(copy) == ROWS
