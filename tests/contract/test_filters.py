"""Reads with `where`. The language itself is tested with the Spark option."""

import sys
from datetime import UTC, datetime, timedelta

import polars as pl
import pyarrow as pa
import pytest

import jjq
from jjq.client import table_stream
from jjq.filters.language import MAX_CHARACTERS
from jjq.filters.parser import MAX_DEPTH
from jjq.storage.reader import LogReader
from tests.support.cold import maintain
from tests.support.tables import eager_snapshots, pass_history  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")
FIRST = datetime(2026, 1, 1, tzinfo=UTC)
ROWS = pa.table(
    {
        "id": range(4),
        "the `text`": ["a", "it's \\ \n%", None, "é"],
        "x": pa.array([0.1, float("nan"), -0.0, None], pa.float32()),
        "ok": [True, False, None, False],
        "at": [FIRST + timedelta(days=n, microseconds=1) for n in range(4)],
    }
)


@pytest.fixture
def files(store):
    """A topic with each row in its own sealed file."""
    topic = store.create_topic("t", schema=ROWS.schema, sync="none")
    for index in range(len(ROWS)):
        with store.stage() as stage:
            stage.write(topic, ROWS.slice(index, 1))
            store.commit(stage.finish())
    return topic


@pytest.fixture
def offsets_read(monkeypatch):
    found, read = [], LogReader.read

    def recording(self, slices, *arguments, **options):
        found[:] = [n for each in slices for n in range(each.start, each.end)]
        return read(self, slices, *arguments, **options)

    monkeypatch.setattr(LogReader, "read", recording)
    return found


def ids(topic, where, **options):
    return topic.read(columns=["id"], where=where, **options).read_all()["id"].to_pylist()


def keyed(store, **settings):
    return store.create_topic("t", schema={"id": int, "n": int}, key="id", sync="none", **settings)


def test_a_filter_may_name_columns_that_are_not_returned(files):
    assert files.read(columns=["id"], where="NOT ok AND _offset > 1").read_all() == pa.table({"id": [3]})
    assert ids(files, "id != 2", start=1, end=3) == [1]
    assert files.read(columns=[], where="id > 0").read_all().num_rows == 3
    assert files.read(columns=[], where="true").read_all().num_rows == 4
    assert files.read(where="id > 9").read_all() == files.schema.empty_table()
    assert list(files.to_pandas(where="x = 0")["id"]) == [2]


def test_files_that_cannot_match_are_not_read(files, offsets_read, directory):
    assert ids(files, "id = 1 OR id > 2") == offsets_read == [1, 3]


def test_values_and_record_keys_are_filtered_without_a_schema(store):
    topic = store.create_topic("t", partitions=2)
    topic.push_many([b"old", b"old", b"new"], keys=["a", "b", "a"])
    assert topic.read(where="_key = 'a'").read_all()["value"].to_pylist() == [b"old", b"new"]
    assert topic.table(where="value = 'old'")["_key"].to_pylist() == [b"b"]


def test_a_lookup_keeps_the_rows_of_partitions_with_different_starts(store):
    (topic := keyed(store, partitions=2)).push_many([{"id": n} for n in range(8)])
    options = {"start": {0: 1}, "latest_by_key": True}
    assert ids(topic, f"id IN {tuple(range(8))}", **options) == ids(topic, None, **options)
    assert ids(topic, "id = 99", latest_by_key=True) == ids(topic, "id = 1.5", latest_by_key=True) == []


def test_a_later_snapshot_does_not_prune_the_table_at_a_producer_time(store):
    topic = keyed(store, timestamps="producer")
    for day in range(2):
        topic.push_many([{"id": n, "n": day} for n in range(8)], timestamps=[FIRST + timedelta(days=day)] * 8)
    maintain(store)
    assert topic.table_snapshots()
    assert ids(topic, "n = 0", end=FIRST + timedelta(hours=1), latest_by_key=True) == list(range(8))


def test_a_filter_sees_added_and_widened_columns(store):
    topic = store.create_topic("t", schema={"id": pa.int8()})
    topic.push_table(pa.table({"id": [1]}), writer_id="w", batch_id=0)
    store.topic("t").push_table(pa.table({"id": [1000], "new": ["a"]}), merge_schema=True)
    assert (ids(topic, "id > 500"), ids(topic, "new IS NULL")) == ([1000], [1])


def test_lost_records_are_reported_even_if_none_could_match(files):
    files.trim(2)
    with pytest.raises(jjq.DataLoss):
        files.read(0, where="id > 2")
    assert ids(files, "id > 2", start=0, on_data_loss="skip") == [3]


@pytest.mark.always_on("broker")
def test_a_broker_sends_only_matches_and_resumes_after_a_lost_connection(files, backend, monkeypatch):
    received, next_batch = [], table_stream.next_batch

    def failing_once(stream):
        if received == [1]:
            received.append("lost")
            raise OSError("connection reset")
        if (batch := next_batch(stream)) is not None:
            batch = batch if received else batch[:1]
            received.extend(batch["id"].to_pylist())
        return batch

    files.push_many([{"id": 2}, {"id": 3}])
    monkeypatch.setattr(table_stream, "next_batch", failing_once)
    assert ids(files, "id IN (1, 3)") == [1, 3, 3]
    assert received == ([1, "lost", 3, 3] if backend == "broker" else [])


@pytest.mark.slow
def test_length_and_depth_are_limited(files):
    deepest = "(ok AND " * MAX_DEPTH + "ok" + ")" * MAX_DEPTH
    assert ids(files, deepest) == ids(files, "ok".ljust(MAX_CHARACTERS)) == ids(files, "ok OR " * 1500 + "ok") == [0]
    too_long, nested_calls = "ok".ljust(MAX_CHARACTERS + 1), "DATE(" * 19 + "1" + ")" * 19
    for where in (f"({deepest})", too_long, nested_calls, "ARRAY[" * 40, "NOT " * 4000 + "ok", "", 5, pl.col("ok")):
        with pytest.raises(jjq.InvalidArgument):
            files.read(where=where)


def test_without_the_parser_where_is_refused_and_polars_filters_by_itself(files, monkeypatch):
    monkeypatch.setitem(sys.modules, "jjq.filters.parser", None)
    with pytest.raises(jjq.InvalidArgument, match="pip install 'sqlglot"):
        files.read(where="ok")
    assert files.scan_polars().filter(pl.col("id") == 1).collect()["id"].to_list() == [1]


@pytest.mark.slow
@pytest.mark.embedded
def test_polars_filters_give_the_same_rows_and_simple_ones_skip_files(files, offsets_read):
    number, text, x, ok, at = map(pl.col, ROWS.schema.names)
    simple = [number > 1, number.is_in([0, 3]), number.is_between(0, 2, closed="right"), text == "it's \\ \n%", ok]
    simple += [
        text.is_null(),
        at >= ROWS["at"][2].as_py(),
        (number < 1) | (text == "é"),
        (number > 1) & (number % 2 == 0),
    ]
    simple += [x == 0.1, x > 0.1, x >= 0, x == float("nan")]
    others = [(number < 1) | (number % 2 == 1), ~(number % 2 == 0), number > 1.5, number > x, number.is_in([]), ~ok]
    others += [text.is_in(["a", None], nulls_equal=True), text.ne_missing("a"), pl.lit(1) < number, x.is_in([0.0])]
    for index, each in enumerate(simple + others):
        assert files.scan_polars().filter(each).collect().equals(pl.DataFrame(ROWS).filter(each)), each
        assert len(offsets_read) < len(ROWS) or index >= len(simple), each
    assert files.scan_polars().head(2).filter(number > 0).collect()["id"].to_list() == [1]
    assert files.scan_polars(where="ok OR id = 3 -- note").filter(number > 0).collect()["id"].to_list() == [3]


def test_a_read_of_the_records_begins_with_the_base_and_cannot_start_within_it(store):
    (topic := keyed(store, history="1 day")).push({"id": 1})
    pass_history(store)
    for where in (None, "id > 0"):
        assert ids(topic, where, start="earliest") == [1]
        assert ids(topic, where, start=1) == []
        assert ids(topic, where, start="latest") == []
        with pytest.raises(jjq.DataLoss):
            ids(topic, where, start="-1 hour")
        assert ids(topic, where, start="-1 hour", on_data_loss="skip") == []


def test_a_handle_from_before_the_history_reads_the_base(store):
    (topic := store.create_topic("t")).push(b"v", key=b"k")
    store.alter_topic("t", cleanup_policy="compact", history="1 day")
    pass_history(store)
    assert topic.read().read_all()["value"].to_pylist() == [b"v"]


def test_a_column_in_double_quotes_is_refused(store):
    topic = store.create_topic("t", schema={"closed at": str, "note": str})
    topic.push_many([{"closed at": "Monday", "note": "note"}, {"note": "x"}])
    for where in ('"closed at" IS NOT NULL', 'NOT ("closd at") IS NULL', '"Closed at" <=> NULL', '"closed at" != note'):
        with pytest.raises(jjq.InvalidArgument):
            topic.read(where=where)
    for where in ("`closed at` IS NOT NULL", 'note = "note"', 'note IN ("note", "y")', "'a' IS NULL OR note != 'x'"):
        assert topic.read(where=where).read_all()["note"].to_pylist() == ["note"]
