"""JSON, Parquet and Arrow files, and directories."""

import datetime as dt
import gzip
import json
import uuid
from decimal import Decimal

import pyarrow as pa
import pytest
from pyarrow import parquet

from jjq.errors import SchemaMismatch
from jjq.loading.options import InputError, ReadOptions, parse_timezone
from jjq.loading.reader import read_tables
from jjq.loading.sources import InputFile, InputSource, find_inputs
from tests.support.loading import load

ROWS = [{"n": 1, "text": 'é"],\n', "tags": [{"x": 1.5}]}, {"n": 22, "text": "007", "tags": []}]
LINES = "\n".join(map(json.dumps, ROWS))
JSON = {
    "lines": LINES,
    "byte-order mark": LINES.encode("utf-8-sig"),
    "utf-16": LINES.encode("utf-16"),
    "array": json.dumps(ROWS),
    "indented array": json.dumps(ROWS, indent=2),
    "indented objects": "\n".join(json.dumps(row, indent=2) for row in ROWS),
}


@pytest.mark.parametrize("form", JSON)
def test_json_forms(tmp_path, form):
    assert load(tmp_path / "no-extension", JSON[form]).to_pylist() == ROWS
    assert load(tmp_path / "in.json", JSON[form], batch_bytes=3).to_pylist() == ROWS


@pytest.mark.parametrize("text", ['[{"n":1},\n{"n":2}', '[{"n":1}\n{"n":2}]', '[{"n":1},\n{"n":', '[{"n":1},\n2]'])
def test_malformed_array(tmp_path, text):
    with pytest.raises(InputError) as caught:
        load(tmp_path / "in.json", text, "n:int64")
    assert caught.value.details["line"] == 2


def test_json_inference_reads_every_row(tmp_path):
    first = '{"_id": 1, "mixed": 1.50, "geo": {"a": 1}, "empty": {}}\n' * 20
    last = '{"_id": 12345678901234567890, "mixed": "x", "geo": {"b": "2021-06-07"}, "late": true}'
    rows = load(tmp_path / "in.jsonl", first + last, batch_bytes=500).to_pylist()
    assert rows[0] == {"_id": 1, "mixed": "1.50", "geo": {"a": 1, "b": None}, "empty": "{}", "late": None}
    assert list(rows[-1].values()) == [
        Decimal(12345678901234567890),
        "x",
        {"a": None, "b": dt.date(2021, 6, 7)},
        None,
        True,
    ]


def test_spark_rules_for_json(tmp_path):
    text = '{"at": 1623024000.5, "data": "/w==", "extra": 1}'
    (row,) = load(tmp_path / "in.json", text, "at:timestamp data:binary", spark_rules=True).to_pylist()
    assert row == {"at": dt.datetime(2021, 6, 7, 0, 0, 0, 500_000, dt.UTC), "data": b"\xff"}


@pytest.mark.parametrize("writer", [pa.ipc.new_file, pa.ipc.new_stream, parquet.ParquetWriter])
def test_columnar_files_are_recognised_by_content(tmp_path, writer):
    table, path = pa.Table.from_pylist(ROWS), tmp_path / "in"
    with writer(path, table.schema) as out:
        out.write_table(table)
    content = path.read_bytes()
    assert load(path).to_pylist() == load(path, gzip.compress(content)).to_pylist() == ROWS
    with pytest.raises(InputError):
        load(path, content[:-20])


def test_parquet_from_other_tools(tmp_path):
    path, last = tmp_path / "in.parquet", dt.datetime.max  # noqa: DTZ901
    key = uuid.UUID(int=77)
    columns = {"at": [last], "u": pa.array([255], pa.uint8()), "id": pa.array([key.bytes], pa.uuid())}
    parquet.write_table(pa.table(columns | {"__index_level_0__": [4]}), path, use_deprecated_int96_timestamps=True)
    assert load(path).to_pylist() == [{"at": last, "u": 255, "id": str(key)}]
    parquet.write_table(pa.table({"at": pa.array([1], pa.timestamp("ns"))}), path, use_deprecated_int96_timestamps=True)
    with pytest.raises(InputError, match="'at'"):
        load(path)


@pytest.mark.parametrize("zone", ["Asia/Tokyo", "+09:00"])
def test_parquet_local_times_need_a_zone(tmp_path, zone):
    path = tmp_path / "in.parquet"
    parquet.write_table(pa.table({"at": pa.array([9 * 3600], pa.timestamp("s"))}), path)
    with pytest.raises(SchemaMismatch, match="--timezone"):
        load(path, columns="at:timestamp")
    assert load(path, columns="at:timestamp", timezone=parse_timezone(zone))["at"][0].value == 0


def test_directory_with_partitions(tmp_path):
    files = {"day=2/a.csv": "n\n1\n", "day=10/a.jsonl": '{"N": 2.5}', "_SUCCESS": "", "README": "x", ".x.csv": "y\n1"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert load(tmp_path).to_pydict() == {"n": [1.0, 2.5], "day": [2, 10]}
    (tmp_path / "_delta_log").mkdir()
    with pytest.raises(InputError):
        load(tmp_path)


@pytest.mark.parametrize(("name", "start", "row"), [("in.csv", "n\n", "1234567\n"), ("in.json", "[", '{"n":1},')])
def test_first_batch_reads_only_the_start_of_a_file(tmp_path, name, start, row):
    (tmp_path / name).write_text(start + row * 200_000)
    source = InputSource(InputFile(tmp_path / name), ReadOptions(batch_bytes=8000), print)
    assert 900 < len(next(read_tables(source, pa.schema({"n": pa.int64()})))) <= 1000
    assert source.consumed_bytes < 100_000


def test_parquet_rows_are_counted_by_row_group(tmp_path):
    path = tmp_path / "in.parquet"
    parquet.write_table(pa.table({"n": range(37)}), path)
    # In the Thrift footer, the total of 37 rows comes directly before the list of row groups.
    content = path.read_bytes().replace(b"\x16\x4a\x19\x1c", b"\x16\x00\x19\x1c", 1)
    assert parquet.read_metadata(pa.BufferReader(content)).num_rows == 0
    assert load(path, content)["n"].to_pylist() == list(range(37))


@pytest.mark.parametrize("write", ["to_parquet", "to_feather"])
def test_named_pandas_range_index_is_a_column(tmp_path, write):
    pandas, path = pytest.importorskip("pandas"), tmp_path / "in"
    getattr(pandas.DataFrame({"n": [1, 2, 3]}, pandas.RangeIndex(10, 4, -2, name="rank")), write)(path)
    assert load(path, batch_bytes=8).to_pydict() == {"n": [1, 2, 3], "rank": [10, 8, 6]}
    with pytest.raises(SchemaMismatch, match="--drop rank"):
        load(path, columns="n:int64")
    assert load(path, columns="n:int64", drop=("rank",)).to_pydict() == {"n": [1, 2, 3]}


def test_empty_lists_take_their_type_from_another_file_or_are_text(tmp_path):
    parquet.write_table(pa.table({"a": [[]], "b": [{"c": [], "d": None}]}), tmp_path / "1.parquet")
    parquet.write_table(pa.table({"a": [[7]]}), tmp_path / "2.parquet")
    table = load(tmp_path)
    assert table.to_pydict() == {"a": [[], [7]], "b": [{"c": [], "d": None}, None]}
    assert table["b"].type == pa.struct({"c": pa.list_(pa.string()), "d": pa.string()})


def encoded(table, suffix):
    sink = pa.BufferOutputStream()
    if suffix == "parquet":
        parquet.write_table(table, sink, compression="none", write_page_index=True)
    else:
        with (pa.ipc.new_file if suffix == "arrow" else pa.ipc.new_stream)(sink, table.schema) as writer:
            writer.write_table(table)
    return sink.getvalue().to_pybytes()


@pytest.mark.parametrize("padding", [b"", b"\n", bytes(8)])
def test_appended_arrow_streams_are_all_loaded(tmp_path, padding):
    content = b"".join(encoded(pa.table({"n": [n]}), "arrows") for n in range(3))
    assert load(tmp_path / "in.arrows", content + padding)["n"].to_pylist() == [0, 1, 2]


def test_other_data_after_an_arrow_stream_is_refused(tmp_path):
    with pytest.raises(InputError):
        load(tmp_path / "in.arrows", encoded(pa.table({"n": [1]}), "arrows") + b"n\n2\n3\n")


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
@pytest.mark.parametrize("sizes", [(1, 1), (1, 500), (500, 1), (0, 1), (1, 0)])
def test_joined_files_are_refused(tmp_path, suffix, sizes):
    content = b"".join(encoded(pa.table({"n": pa.array(range(size), pa.int64())}), suffix) for size in sizes)
    with pytest.raises(InputError, match="joined"):
        load(tmp_path / f"in.{suffix}", content)


@pytest.mark.parametrize("suffix", ["parquet", "arrow"])
def test_values_may_be_joined_files(tmp_path, suffix):
    table = pa.table({"file": [encoded(pa.table({"n": [1]}), suffix) * 2]})
    assert load(tmp_path / f"in.{suffix}", encoded(table, suffix)) == table


def test_unnamed_pandas_index_needs_a_flag_unless_it_is_row_numbers(tmp_path):
    path, name = tmp_path / "in.parquet", "__index_level_0__"
    assert load(path, encoded(pa.table({"n": [1, 2], name: [7, 3]}), "parquet")).column_names == ["n"]
    assert load(path, rename={name: "item"})["item"].to_pylist() == [7, 3]
    with pytest.raises(InputError):
        load(path, encoded(pa.table({"n": [1, 2], name: ["nut", "bolt"]}), "parquet"))
    assert load(path, rename={name: "item"})["item"].to_pylist() == ["nut", "bolt"]
    assert load(path, drop=(name,)).column_names == ["n"]


@pytest.mark.parametrize(("year", "reported"), [(2023, True), (2024, False)])
def test_value_that_contradicts_its_directory_is_reported(tmp_path, year, reported):
    (path := tmp_path / "in.csv").write_text(f"year,n\n{year},1\n,2\n")
    notes = []
    source = InputSource(InputFile(path, {"year": "2024"}), ReadOptions(), notes.append)
    (table,) = read_tables(source, pa.schema({"year": pa.int64(), "n": pa.int64()}))
    assert table["year"].to_pylist() == [year, 2024]
    assert bool(notes) == reported


@pytest.mark.parametrize("version", ["v1", "v2.gz", "00001-00000000-0000-4000-8000-000000000001"])
def test_iceberg_table_is_refused_but_similar_directories_load(tmp_path, version):
    table = tmp_path / "people"
    for name in ("data/a.json", "metadata/a.metadata.json"):
        (table / name).parent.mkdir(parents=True)
        (table / name).write_text('{"n": 1}')
    assert load(table).to_pydict() == {"n": [1, 1]}
    (table / f"metadata/{version}.metadata.json").write_text('{"format-version": 2}')
    for directory in (tmp_path, table, table / "data"):
        with pytest.raises(InputError, match="Iceberg"):
            load(directory)


def test_input_that_cannot_be_read_is_named_as_it_was_given(tmp_path):
    path = tmp_path / ("a" * 300)
    with pytest.raises(InputError) as refused:
        find_inputs([path], None, print)
    assert refused.value.__cause__.filename == str(path)
