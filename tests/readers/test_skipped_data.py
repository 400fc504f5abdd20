"""Each way in which a filter skips files or batches gives the rows of a plain read.

The thresholds are lowered, so that a few hundred rows take the same paths as a large table.
"""

import contextlib
import random
from datetime import UTC, datetime, timedelta
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.filters import predicates, probe
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.storage import batch_size, probing
from tests.support.cold import evict_everything
from tests.support.layouts import new_files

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


def test_a_filter_gives_the_matching_rows_of_a_plain_read(topic):
    rows = topic.read(metadata=METADATA).read_all().to_pylist()
    assert sorted(row["id"] for row in rows) == list(range(len(TIMES)))
    for where, matches in FILTERS.items():
        assert topic.read(where=where, metadata=METADATA).read_all().to_pylist() == list(filter(matches, rows)), where


def test_probing_keeps_only_the_batch_with_a_rare_match(topic, monkeypatch):
    kept, spans = [], probing._Search.spans

    def recorded(*arguments):
        kept.extend(found := spans(*arguments))
        return found

    monkeypatch.setattr(probing._Search, "spans", recorded)
    assert topic.read(where="contains(tag, '101')", end=SEALED // 2).read_all()["id"].to_pylist() == [101]
    assert kept == [(52, 56)]
