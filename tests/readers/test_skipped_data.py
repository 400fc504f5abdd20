"""Each way in which a read skips files, batches or keys gives the rows of a plain read.

The thresholds are lowered, so that a few hundred rows take the same paths as a large table.
"""

import contextlib
import random
from datetime import UTC, datetime, timedelta
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.engine.change_feed import indexes
from jjq.filters import predicates, probe
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.storage import batch_size, probing
from tests.support import readers
from tests.support.cold import evict_everything
from tests.support.connector_broker import batch, broker  # noqa: F401 - a fixture
from tests.support.layouts import new_files
from tests.support.tables import pass_history, scanned, small_snapshots, snapshot_paths

FILES, FILE_ROWS, BATCH_ROWS = 10, 24, 4
SEALED = FILES * FILE_ROWS
TIMES = [datetime(2026, 1, 1, tzinfo=UTC) + timedelta(hours=n) for n in range(SEALED + 6)]
METADATA = ["_partition", "_offset", "_timestamp"]
# Statistics cannot decide `contains`, so those filters are left to probing.
FILTERS = {
    "contains(tag, '7x')": lambda row: "7x" in row["tag"],
    "contains(tag, '101')": lambda row: row["id"] == 101,
    "contains(tag, 'x')": lambda row: True,
    "contains(tag, 'y')": lambda row: False,
    "contains(tag, '1') AND id > 9": lambda row: "1" in row["tag"] and row["id"] > 9,
    "contains(tag, '5x') AND _offset BETWEEN 5 AND 49": lambda row: "5x" in row["tag"] and 5 <= row["_offset"] <= 49,
    "contains(tag, '2') AND id IN (2, 3, 122)": lambda row: row["id"] in (2, 122),
    "id >= 23 AND id <= 72": lambda row: 23 <= row["id"] <= 72,
    "id < 1 OR place.zip > 238": lambda row: row["id"] < 1 or row["id"] > 238,
    "place.zip IS NULL": lambda row: row["place"] is None,
    "place.zip != 100": lambda row: row["place"] is not None and row["id"] != 100,
    "_offset IN (0, 23, 24) OR (_partition = 1 AND _offset > 117)": (
        lambda row: row["_offset"] in (0, 23, 24) or (row["_partition"] == 1 and row["_offset"] > 117)
    ),
    f"_timestamp BETWEEN '{TIMES[47]}' AND '{TIMES[96]}'": lambda row: 47 <= row["id"] <= 96,
    f"_timestamp IN ('{TIMES[3]}', '{TIMES[200]}')": lambda row: row["id"] in (3, 200),
}


def fill(store):
    """Sealed files of several batches in two partitions, and a few rows in an active segment."""
    rows = pa.Table.from_pylist(
        [
            {
                "id": n,
                "tag": f"{n}x",
                "place": None if 46 <= n < 74 else {"zip": n},
                "at": at,
                "padding": random.Random(n).randbytes(200),
            }
            for n, at in enumerate(TIMES)
        ]
    )
    settings = {"partitions": 2, "compression": "lz4", "timestamps": "producer", "segment_bytes": 20_000}
    topic = store.create_topic("t", schema=rows.schema, segment_rows=FILE_ROWS, **settings)
    with new_files(), mock.patch.multiple(batch_size, TOPIC_BYTES=0, COMPRESSED_ROWS=BATCH_ROWS):
        for n in range(FILES):
            part = rows.slice(n * FILE_ROWS, FILE_ROWS)
            topic.push_table(part, partition=n % 2, timestamp="at", writer_id="test", batch_id=n)
        assert not store.maintain().errors
    assert [segment.rows for segment in topic.segments()] == [FILE_ROWS] * FILES
    topic.push_table(rows.slice(SEALED), partition=0, timestamp="at")


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


@pytest.fixture(scope="module", params=["local", "evicted", "broker"])
def topic(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("skipped")
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(probe, layout=mock.Mock(SMALL_FILE_BYTES=0), _ROUND_FILES=3))
        stack.enter_context(mock.patch.object(predicates, "_MANY_ROWS", 2))
        store = stack.enter_context(jjq.open(directory / "store", maintenance=False))
        fill(store)
        if request.param == "evicted":
            store.set_cold_store((directory / "cold").as_uri())
            evict_everything(store)
        elif request.param == "broker":
            settings = ServerSettings(store=store.location, flight_port=0)
            server = FlightServer(store, settings, Guard(settings))
            port = server.start()
            stack.callback(server.stop, 30)
            store = stack.enter_context(jjq.connect(f"jjq://127.0.0.1:{port}"))
        yield store.topic("t")


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_a_filter_gives_the_matching_rows_of_a_plain_read(topic):
    rows = topic.read(metadata=METADATA).read_all().to_pylist()
    assert sorted(row["id"] for row in rows) == list(range(len(TIMES)))
    for where, matches in FILTERS.items():
        assert topic.read(where=where, metadata=METADATA).read_all().to_pylist() == list(filter(matches, rows)), where


def test_probing_keeps_only_the_batch_with_a_rare_match(topic, monkeypatch):
    kept, spans = [], probing._MatchSearch.find_ranges

    def recorded(*arguments):
        kept.extend(found := spans(*arguments))
        return found

    monkeypatch.setattr(probing._MatchSearch, "find_ranges", recorded)
    assert topic.read(where="contains(tag, '101')", end=SEALED // 2).read_all()["id"].to_pylist() == [101]
    assert kept == [(52, 56)]


@pytest.mark.slow
def test_a_brokers_client_that_reads_files_directly_gives_the_same_rows(store, broker, monkeypatch):  # noqa: F811
    fill(store)
    monkeypatch.setattr(probe, "layout", mock.Mock(SMALL_FILE_BYTES=0))
    rows = store.topic("t").read(metadata=METADATA).read_all().to_pylist()
    for where, matches in list(FILTERS.items())[:6]:
        reader = batch(broker, path=store.path, where=where)
        found = [row["id"] for row in readers.rows(reader, reader.partitions())]
        assert found == [row["id"] for row in rows if matches(row)], where


def test_repeated_lookups_in_an_archived_snapshot_give_the_rows_of_the_log(store, tmp_path):
    table = store.create_topic("t", schema={"id": int, "n": int}, key="id", history="1 day")
    table.push_many([{"id": n % 20, "n": n} for n in range(50)])
    expected = {row["id"]: row["n"] for row in scanned(table, ["_key", "_partition", "_offset"])}
    store.set_cold_store((tmp_path / "cold").as_uri())
    with small_snapshots():
        pass_history(store)
        evict_everything(store)
    [local] = snapshot_paths(store)
    local.unlink()  # as after a restore from the bucket
    for _ in range(2):  # the second round reads the disk cache
        assert {key: table.get(key)["n"] for key in expected} == expected


def test_a_binary_search_of_a_feeds_index_finds_the_same_keys_as_a_scan(monkeypatch):
    monkeypatch.setattr(indexes, "_SEARCH_FROM", 0)
    monkeypatch.setattr(indexes, "_SEARCH_ROWS", 0)
    for size in range(1, 10):
        run = pa.array(range(0, 2 * size, 2)), pa.array(range(size))
        assert list(indexes.search([run], pa.array(range(-1, 20)))) == [run]
