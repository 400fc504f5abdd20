"""Reads of some fields of a sealed file, in a directory and as an object, with and without a layout in the footer."""

import random
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq.columns.casting import convert
from jjq.columns.schema import physical_schema_of
from jjq.format import layout
from jjq.format.check import check_sealed
from jjq.format.fields import leaf_paths, select_field_paths, statistics_name
from jjq.format.projection import fields_to_read
from jjq.format.sealed import SealedReader, SealedWriter
from jjq.model import Segment
from jjq.storage.bucket import reader as cold
from jjq.storage.bucket.object_store import ObjectStore

GEO = pa.struct({"city": pa.string(), "zip": pa.int32()})
CONTEXT = pa.struct({"tags": pa.list_(GEO), "geo": GEO, "by": pa.map_(pa.string(), GEO), "ok": pa.bool_()})
USER = pa.schema({"id": pa.int64(), "context": CONTEXT, "context.ok": pa.string()})
SCHEMA, CITY = physical_schema_of(USER), ("context", "geo", "city")


def row(n):
    geo = {"city": f"city-{n:02}", "zip": n} if n % 3 else None
    context = {"tags": [{"city": "tag"}] * (n % 4), "geo": geo, "by": [("k", {"zip": n})], "ok": n % 2 == 0}
    return {"_timestamp": n, "id": n, "context": context if n % 5 and n < 40 else None, "context.ok": str(n)}


ROWS = pa.RecordBatch.from_pylist([row(n) for n in range(60)], SCHEMA)


@pytest.fixture(autouse=True)
def exact_ranges(monkeypatch):
    monkeypatch.setattr(layout, "SMALL_FILE_BYTES", 0)
    monkeypatch.setattr(cold, "_TAIL_BYTES", 16)
    monkeypatch.setattr(cold, "_GAP_BYTES", 0)


@pytest.fixture(params=["file", "object"])
def open_file(request, tmp_path):
    if request.param == "file":
        return lambda segment: SealedReader(tmp_path, segment, SCHEMA)
    return lambda segment: cold.ColdReader(ObjectStore(tmp_path.as_uri()), replace(segment, key="file.arrow"))


def write(directory, compression=None):
    writer = SealedWriter(directory, "file", SCHEMA, compression)
    for start in range(0, 60, 20):
        writer.write(ROWS.slice(start, 20))
    writer.finish()
    return Segment("file", "arrow", 0, 60, writer.length, writer.crc, writer.meta_crc, 1, 0, 59, 59, 0)


def read(file, *paths):
    columns = fields_to_read(SCHEMA, select_field_paths(USER, paths), ())
    return pa.concat_batches([batch for _, batch in file.scan(0, 60, columns)])


def expected(*paths):
    return pa.record_batch(
        {field.name: convert(ROWS[field.name], field.type) for field in select_field_paths(USER, paths)}
    )


@pytest.mark.parametrize(
    ("gap", "most", "joined"),
    [
        (0, 9, [(0, 20), (25, 30), (90, 99)]),
        (5, 9, [(0, 30), (90, 99)]),
        (0, 2, [(0, 30), (90, 99)]),
        (0, 1, [(0, 99)]),
    ],
)
def test_ranges_are_joined_across_the_narrowest_gaps(gap, most, joined):
    assert layout.join_ranges([(0, 10), (10, 20), (25, 30), (50, 50), (90, 99)], gap, most) == joined
    assert layout.join_ranges([(5, 5)], gap, most) == []


def test_narrowing_keeps_named_structs_whole_and_one_field_of_tested_ones():
    assert select_field_paths(USER, [CITY[:2]]) == pa.schema({"context": pa.struct({"geo": GEO})})
    assert leaf_paths(select_field_paths(USER, [("id",)], [CITY[:2]])) == [("id",), CITY]


@pytest.mark.parametrize("has_layout", [True, False])
@pytest.mark.parametrize("compression", [None, "zstd", "lz4"])
@pytest.mark.slow
def test_any_choice_of_fields_has_the_written_values(tmp_path, monkeypatch, open_file, compression, has_layout):
    monkeypatch.setattr(layout, "SMALL_FILE_BYTES", 0 if has_layout else 1 << 30)
    file, paths = open_file(write(tmp_path, compression)), leaf_paths(USER)
    assert (layout.KEY in file.footer_metadata()) == has_layout
    for chosen in [*zip(paths), *(random.Random(count).sample(paths, count) for count in range(2, len(paths) + 1))]:
        assert read(file, *chosen).equals(expected(*chosen)), chosen


def test_damaged_field_fails_only_the_reads_of_that_field(tmp_path, open_file):
    segment, path = write(tmp_path), tmp_path / "file.arrow"
    intact, spans = (
        path.read_bytes(),
        open_file(segment).byte_ranges(1, fields_to_read(SCHEMA, select_field_paths(USER, [CITY]), ())),
    )
    assert len(spans) == 3  # with the validity of both structs
    for start, _ in spans:
        path.write_bytes(intact[:start] + bytes([intact[start] ^ 1]) + intact[start + 1 :])
        with pytest.raises(jjq.DamagedSegment) as raised:
            read(open_file(segment), CITY)
        assert tuple(raised.value.details["lost"]) == (20, 40)
    assert read(open_file(segment), ("context", "geo", "zip")).equals(expected(("context", "geo", "zip")))


def test_statistics_of_a_field_count_null_structs(tmp_path, open_file):
    file = open_file(write(tmp_path))
    assert file.batch_bounds(statistics_name(CITY)) == [
        (b"city-01", b"city-19", 9, 20),
        (b"city-22", b"city-38", 10, 20),
        (None, None, 20, 20),
    ]
    assert file.column_bounds(statistics_name(("context", "later"))) == (None, None, 60, 60)
    assert file.column_bounds(statistics_name(CITY[:2])) is None


def test_verification_refuses_a_layout_that_differs_from_the_batches(tmp_path, monkeypatch):
    check_sealed(tmp_path, write(tmp_path), SCHEMA)
    (tmp_path / "file.arrow").unlink()
    monkeypatch.setattr(layout, "pack", lambda entries, pack=layout.pack: pack(entries[::-1]))
    with pytest.raises(jjq.DamagedSegment):
        check_sealed(tmp_path, write(tmp_path), SCHEMA)
