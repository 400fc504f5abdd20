"""`jjq push` of JSON lines: values round-trip, and lossy conversions are refused."""

import json
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.access.topic_state import partition_of
from jjq.loading.options import InputError
from tests.support.cli import Cli
from tests.support.loading import load
from tests.support.pushed import COLUMNS, NOON, ROWS, records

pytestmark = pytest.mark.sampled(12, fast=1)


@pytest.mark.slow
def test_json_documents_are_stored_unchanged_without_a_schema(cli: Cli) -> None:
    cli.run("topic", "create", "t", "--partitions", "4")
    lines = ['{"user": "ann",  "n": 1.50}', "", '{"user": 7}', '{"user": null, "é": "\\u00e9"}', '  {"user": "ann"}']
    cli.run("push", "t", "--format", "json", "--key", "user", stdin="\n".join(lines))
    with cli.open() as store:
        rows = store.topic("t").read(metadata=["_key", "_partition"]).read_all().to_pylist()
    assert sorted((row["_key"] or b"", row["value"].decode()) for row in rows) == sorted(
        [(b"ann", lines[0]), (b"7", lines[2]), (b"", lines[3]), (b"ann", lines[4])]
    )
    for row in rows:
        if row["_key"] is not None:
            assert row["_partition"] == partition_of(row["_key"], 4)


@pytest.mark.slow
def test_json_objects_round_trip_for_every_column_type(cli: Cli) -> None:
    cli.run("topic", "create", "t", *COLUMNS)
    cli.run("topic", "create", "copy", *COLUMNS)
    with cli.open() as store:
        store.topic("t").push_many(ROWS)
    lines = cli.text("tail", "t")
    assert json.loads(lines.splitlines()[0])["at"] == "2013-01-01T12:00:00.123456Z"
    cli.run("push", "copy", "--format", "json", stdin=lines)
    assert records(cli, "copy") == records(cli, "t")


@pytest.mark.parametrize(
    ("text", "numbers"),
    [('[\n {"n": 1},\n {"n": 2}\n]', [1, 2]), ('{\n "n": 1\n}', [1]), ('[{"n": 1}, {"n": 2}]', [1, 2])],
)
def test_piped_arrays_and_indented_objects_load_as_rows(cli: Cli, text: str, numbers: list[int]) -> None:
    cli.run("topic", "create", "t", "--column", "n:int32")
    cli.run("push", "t", "--format", "json", stdin=text)
    assert records(cli, "t") == [{"n": n} for n in numbers]


@pytest.mark.slow
def test_json_fast_path_without_maps_gives_the_same_rows(cli: Cli) -> None:
    columns = [part for column in COLUMNS[1::2] if "map" not in column for part in ("--column", column)]
    cli.run("topic", "create", "t", *columns)
    cli.run("topic", "create", "copy", *columns)
    rows = [{name: value for name, value in row.items() if name != "map"} for row in ROWS]
    with cli.open() as store:
        store.topic("t").push_many(rows * 500)
    cli.run("push", "copy", "--format", "json", "--batch-bytes", "20k", stdin=cli.text("tail", "t", "--start", "0"))
    assert records(cli, "copy") == records(cli, "t") == rows * 500


KINDS = pa.schema(
    [
        ("i", pa.int32()), ("d", pa.float64()), ("f", pa.float32()), ("day", pa.date32()), ("at", pa.timestamp("us", "UTC")),
        ("wall", pa.timestamp("us")), ("de", pa.decimal128(5, 2)), ("long", pa.decimal128(38, 20)),
        ("l", pa.list_(pa.int64())), ("r", pa.struct([("a", pa.int32())])),
    ]
)  # fmt: skip
REFUSED_JSON = [
    ("null", "line 1:"), ('{"i": 1}\nnull\n{"i": 2}', "line 2:"), ("\n \tnull", "line 2:"),
    ("5\n", "line 1:"), ('{"i": 1} null', "line 1:"), ('{"i": 1} {"i": 2}', "line 1:"),
    ('{"i":\n1}', "line 1:"), ('{"i": 4.7}', "line 1: column 'i' takes int32: 4.7"),
    ('{"l": [1, 2.7]}', "2.7"), ('{"r": {"a": 2.5}}', "2.5"),
    ('{"r": {"a": 1, "c": 2}}', "line 1: column 'r' takes struct<a: int32>: there is no field 'c'"),
    ('{"d": 1.5}\n{"d": 9007199254740993}', "line 2: column 'd' takes double: 9007199254740993 would be rounded"),
    ('{"f": 16777217}', "16777217 would be rounded"), ('{"f": 1e300}', "too large"), ('{"d": 1e400}', "too large"),
    ('{"d": true}', "column 'd'"), ('{"day": "2013-01-01T10:00:00"}', "line 1: column 'day'"), ('{"day": 5}', "5 is not a date"),
    ('{"r": {"a": 1, "a": 1}}', "'a'"),
    ('{"at": "2013-01-01T10:00:00"}', "--timezone"), ('{"at": "2013-01-01"}', "zone"), ('{"at": 1.5}', "1.5"),
    ('{"wall": "2013-01-01T10:00:00+02:00"}', "zone"), ('{"de": 1.23}\n{"de": 1.234}', "line 2: column 'de'"),
    ('{"de": 12345.67}', "line 1: column 'de' takes decimal128(5, 2)"), ('{"de": "12345.67"}', "line 1: column 'de'"),
]  # fmt: skip


@pytest.mark.parametrize("mapped", [False, True], ids=["plain", "with a map"])
def test_lossy_json_is_refused_with_its_line(cli: Cli, mapped: bool) -> None:
    """Lines are parsed one at a time if the schema has a map."""
    with cli.open() as store:
        topic = store.create_topic("t", schema=pa.schema([*KINDS, *[("m", pa.map_(pa.string(), pa.int64()))] * mapped]))
        for lines, says in [*REFUSED_JSON, *[('{"m": {"a": 1.5}}', "1.5")] * mapped]:
            with pytest.raises(InputError) as caught:
                load(cli.directory / "in.jsonl", lines, topic.schema)
            assert says in caught.value.message, lines
    assert "line 1:" in cli.error("push", "t", "--format", "json", stdin="null\n")


@pytest.mark.parametrize("mapped", [False, True], ids=["plain", "with a map"])
def test_json_numbers_and_times_arrive_exactly(cli: Cli, mapped: bool) -> None:
    given = {
        '{"i": 4.0}': ("i", 4), '{"d": 9007199254740992}': ("d", 2.0**53), '{"d": 1152921504606846976}': ("d", 2.0**60),
        '{"d": 1e300}': ("d", 1e300), '{"d": 0.1}': ("d", 0.1), '{"f": 33554432}': ("f", 2.0**25),
        '{"at": "2013-01-01T13:00:00.123456+01:00"}': ("at", NOON), '{"at": 1357041600123456}': ("at", NOON),
        '{"wall": "2013-01-01T12:00:00.123456"}': ("wall", NOON.replace(tzinfo=None)), '{"de": 1.2}': ("de", Decimal("1.20")),
        '{"long": 0.12345678901234567890}': ("long", Decimal("0.12345678901234567890")), '{"l": [1, 2.0]}': ("l", [1, 2]),
        '{"r": {}}': ("r", {"a": None}),
    }  # fmt: skip
    with cli.open() as store:
        store.create_topic("t", schema=pa.schema([*KINDS, *[("m", pa.map_(pa.string(), pa.int64()))] * mapped]))
    cli.run("push", "t", "--format", "json", stdin="\n".join(given))
    assert [row[name] for row, (name, _) in zip(records(cli, "t"), given.values(), strict=True)] == [
        value for _, value in given.values()
    ]
