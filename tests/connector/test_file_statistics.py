"""Planning uses the statistics that maintenance copies into the catalog, and opens only the files that it must."""

import contextlib
import itertools
import sqlite3
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.directory import layout
from jjq.format import fields
from jjq.format.sealed import SealedReader
from jjq.storage.file_statistics import MAX_COLUMNS
from tests.support.connector_broker import batch, broker  # noqa: F401 - a fixture
from tests.support.costs import counting
from tests.support.readers import advance, drain, rows, stream

FILES, ROWS = 20, 10
TIMES = [datetime(2026, 1, 1, tzinfo=UTC) + timedelta(days=n) for n in range(FILES * ROWS)]
EVENTS = pa.Table.from_pylist(
    [{"id": n, "at": time, "name": "text", "context": {"day": time.date()}} for n, time in enumerate(TIMES)]
)
SPAN = f"BETWEEN '{TIMES[52]}' AND '{TIMES[54]}'"


def load(store, table=EVENTS, name="t", partitions=2):
    """Write files that are too large to be merged, and copy their statistics."""
    topic = store.create_topic(
        name, schema=table.schema, partitions=partitions, timestamps="producer", segment_rows=ROWS, segment_bytes=4096
    )
    files = []
    with contextlib.ExitStack() as stages:
        for number, at in enumerate(range(0, len(table), ROWS)):
            stage = stages.enter_context(store.stage())
            stage.write(
                topic, table[at : at + ROWS], partition=number % partitions, timestamps=pa.array(TIMES[at : at + ROWS])
            )
            files += stage.finish()
        store.commit(files)
    assert not store.maintain().errors
    assert len(topic.segments()) == len(files)
    return topic


@pytest.fixture
def opened(monkeypatch):
    """The IDs of the sealed files that were opened."""
    found, load_footer = set(), SealedReader._load_footer

    def counted(file, *arguments):
        found.add(file.segment.uuid)
        load_footer(file, *arguments)

    monkeypatch.setattr(SealedReader, "_load_footer", counted)
    return found


def ids(store, where, name="t"):
    with jjq.open(store.location, maintenance=False) as fresh:
        return sorted(fresh.topic(name).read(where=where).read_all()["id"].to_pylist())


def query(path, statement):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as catalog:
        return catalog.execute(statement).fetchall()


@pytest.fixture
def sql(store, backend, request):
    if backend == "shared":
        return request.getfixturevalue("shared").sql
    return lambda statement: query(store.path / layout.CATALOG, statement)


@pytest.mark.slow
def test_a_narrow_filter_opens_one_file_in_any_order_of_its_terms(store, opened, sql):
    load(store)
    nested = f"context.day BETWEEN '{TIMES[52].date()}' AND '{TIMES[54].date()}'"
    for narrow in (f"at {SPAN}", f"_timestamp {SPAN}", f"(at {SPAN} OR at IS NULL)", nested):
        for terms in itertools.permutations([narrow, "name = 'text'"]):
            opened.clear()
            assert (ids(store, " AND ".join(terms)), len(opened)) == ([52, 53, 54], 1), terms
    sql("DELETE FROM file_statistics")
    assert (ids(store, f"at {SPAN}"), len(opened)) == ([52, 53, 54], FILES)


@pytest.mark.slow
@pytest.mark.embedded
def test_a_broker_opens_only_the_file_that_a_filter_partly_matches(store, opened, broker):  # noqa: F811
    load(store)
    opened.clear()
    reader = batch(broker, where=f"id IS NOT NULL AND at >= '{TIMES[55]}'")
    tasks = reader.partitions()
    assert len(opened) == 1
    assert sorted(row["id"] for row in rows(reader, tasks)) == list(range(55, len(TIMES)))


def test_round_trips_do_not_grow_with_the_partitions(shared):
    store, trips = shared.open(), []
    for partitions in (2, FILES):
        load(store, name=f"t{partitions}", partitions=partitions)
        topic = shared.open().topic(f"t{partitions}")
        with counting() as costs:
            assert len(topic.read(where=f"at {SPAN} AND id > 0").read_all()) == 3
        trips.append(costs.round_trips)
    assert trips[0] == trips[1]


@pytest.mark.slow
def test_the_catalog_gives_the_same_values_as_the_footers(store, opened):
    columns = {
        "zoned": pa.array([-(10**16), 1_793_511_000_000_001, None], pa.timestamp("us", "America/New_York")),
        "local": pa.array([0, 2**62, 1], pa.timestamp("us")),
        "day": pa.array([-719_162, 0, 2**30], pa.date32()),
        "long": [-(2**63), 2**63 - 1, None],
        "exact": pa.array([Decimal("1E-30"), Decimal("-12345678." + "9" * 30), None], pa.decimal128(38, 30)),
        "single": pa.array([0.1, float("-inf"), float("nan")], pa.float32()),
        "flag": [False, True, None],
    }
    topic = load(store, pa.table(columns).take([n // 14 % 3 for n in range(100)]), partitions=1)
    slices = topic.plan(0, 0, 100)
    opened.clear()
    copied = list(topic.reader.bounds(slices, list(columns), batches=False))
    assert not opened
    assert copied == list(topic.reader.bounds(slices, list(columns), batches=True))


@pytest.mark.slow
def test_a_wide_topic_has_its_times_copied_first_and_never_its_text(store, sql):
    numbers = {f"n{n}": EVENTS["id"] for n in range(MAX_COLUMNS)}
    load(store, pa.table(numbers | EVENTS.to_pydict()))
    names = {name for (name,) in sql("SELECT name FROM file_statistics")}
    assert names == {"at", fields.statistics_name(["context", "day"]), *list(numbers)[:-2]}
    assert ids(store, "id = 77") == [77]


@pytest.mark.slow
def test_files_from_before_a_column_are_ruled_out_unopened(store, opened):
    load(store).push_table(
        pa.table({"id": [-1], "at": TIMES[:1], "context": [{"score": 5}]}), timestamp="at", merge_schema=True
    )
    opened.clear()
    assert ids(store, "context.score = 5") == [-1]
    assert len(opened) <= 1
    assert ids(store, "context.score IS NULL") == list(range(len(TIMES)))


def test_statistics_are_deleted_with_their_file(store, sql):
    load(store, partitions=1).trim(50)
    assert sorted(int(low) for (low,) in sql("SELECT low FROM file_statistics WHERE name = 'id'")) == list(
        range(50, 200, 10)
    )
    store.delete_topic("t")
    assert sql("SELECT * FROM file_statistics") == []


def test_no_file_of_a_directory_keeps_the_statistics_of_removed_records(tmp_path):
    def has_value():
        return any(b"987654321987" in path.read_bytes() for path in tmp_path.glob("store/catalog*"))

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = load(store, EVENTS.set_column(0, "id", [[987654321987] * len(TIMES)]))
        assert has_value()
        assert query(store.path / layout.BACKUP, "SELECT count(*) FROM segments") == [(FILES,)]
        topic.empty()
    assert not has_value()


def test_an_ordered_replay_opens_files_only_when_it_reaches_them(store, opened):
    load(store)
    opened.clear()
    reader = stream(store, startingOffsets="earliest", eventTimeOrder="at", maxOffsetsPerTrigger=25)
    end, first = advance(reader, reader.initialOffset())
    assert len(opened) <= 3
    batches = [sorted(row["id"] for row in own) for own in (first, *drain(reader, end)[1])]
    assert list(itertools.chain(*batches)) == list(range(len(TIMES)))
