"""Parsing of command-line values, and formatting of values for people and programs."""

import base64
import datetime as dt
import json
import math
from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from jjq.base.checks import parse_size
from jjq.cli import arguments, main, output
from jjq.cli.progress import progress_bar
from jjq.columns.type_names import TYPES, parse_data_type
from jjq.errors import InvalidArgument


@pytest.mark.parametrize(
    ("text", "bytes_"),
    [
        ("0", 0), ("4096", 4096), ("64k", 65536), ("64KB", 65536), ("64 KiB", 65536), ("1.5MB", 1_572_864),
        ("2g", 2 << 30), ("1 TiB", 1 << 40), ("7b", 7),
    ],
)  # fmt: skip
def test_sizes(text: str, bytes_: int) -> None:
    assert parse_size(text) == bytes_


@pytest.mark.parametrize("text", ["", "x", "-1", "1.5.1", "10 apples", "1e6", "k"])
def test_invalid_sizes(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_size(text)


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ("0", 0), ("17", 17), ("-5", -5), ("earliest", "earliest"), ("-10 minutes", "-10 minutes"),
        ("2013-01-01T00:00:00Z", "2013-01-01T00:00:00Z"), ("0=5,1=latest", {0: 5, 1: "latest"}), ("3=-2", {3: -2}),
        ("0=2013-01-01T00:00:00Z, 1=-1 hour", {0: "2013-01-01T00:00:00Z", 1: "-1 hour"}),
    ],
)  # fmt: skip
def test_starts(text: str, start: object) -> None:
    assert arguments.position(text) == start


@pytest.mark.parametrize("text", ["0=5,latest", "0=5,x=7", "0=1,"])
def test_invalid_per_partition_starts(text: str) -> None:
    with pytest.raises(InvalidArgument, match="0=5,1=latest"):
        arguments.position(text)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("string", pa.string()), ("INT32", pa.int32()), ("long", pa.int64()), ("bytes", pa.binary()),
        ("timestamp", pa.timestamp("us", tz="UTC")), ("timestamp_ntz", pa.timestamp("us")), ("date", pa.date32()), ("date32", pa.date32()),
        ("decimal(10, 2)", pa.decimal128(10, 2)), ("list<list<int8>>", pa.list_(pa.list_(pa.int8()))),
        ("map<string,decimal(5,1)>", pa.map_(pa.string(), pa.decimal128(5, 1))),
        ("struct<Name: string, tags: list<string>, at: struct<x:double>>",
         pa.struct([("Name", pa.string()), ("tags", pa.list_(pa.string())), ("at", pa.struct([("x", pa.float64())]))])),
        ("integer", pa.int32()), ("bigint", pa.int64()), ("tinyint", pa.int8()), ("array<smallint>", pa.list_(pa.int16())),
        ("TIMESTAMP[us, tz=utc]", pa.timestamp("us", tz="UTC")), ("list<element: timestamp[us]>", pa.list_(pa.timestamp("us"))),
    ],
)  # fmt: skip
def test_types(text: str, kind: pa.DataType) -> None:
    assert parse_data_type(text) == kind
    assert arguments.column(f"c:{text}") == pa.field("c", kind)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "int33",
        "list<>",
        "list<int32",
        "list<int32,int8>",
        "map<string>",
        "decimal(99,1)",
        "string(1,2)",
        "int32>",
        "struct<a>",
        "list<int32>x",
        "timestamp[ns]",
        "timestamp[us, tz=Europe/Paris]",
        "timestamp[us",
        "int32[us]",
        "list<a:b:int>",
        "decimal(2,3)",
        "decimal(1234567,1)",
        "list<" * 70 + "int" + ">" * 70,
        "x" * 70_000,
    ],
)
def test_invalid_types(text: str) -> None:
    with pytest.raises(InvalidArgument, match="type"):
        parse_data_type(text)


STORED = st.recursive(
    st.sampled_from([*TYPES.values(), pa.decimal128(38, 3)]),
    lambda inner: (
        inner.map(pa.list_)
        | st.builds(pa.map_, inner, inner)
        | st.lists(st.tuples(st.from_regex("[A-Za-z]{1,3}", fullmatch=True), inner), min_size=1, max_size=3).map(
            pa.struct
        )
    ),
    max_leaves=6,
)


@given(STORED)
@pytest.mark.slow
def test_displayed_type_can_be_parsed(kind: pa.DataType) -> None:
    assert parse_data_type(str(kind)) == kind


@pytest.mark.parametrize("text", ["a", "", ":int32", " :int32"])
def test_invalid_columns(text: str) -> None:
    with pytest.raises(InvalidArgument, match="name:type"):
        arguments.column(text)


@pytest.mark.parametrize(("text", "value"), [("0", 0.0), ("2.5", 2.5), ("none", None), ("NONE", None)])
def test_timeouts(text: str, value: float | None) -> None:
    assert arguments.or_none(arguments.seconds)(text) == value


@pytest.mark.parametrize("text", ["-1", "nan", "inf", "soon", ""])
def test_invalid_timeouts(text: str) -> None:
    with pytest.raises(InvalidArgument, match="seconds"):
        arguments.seconds(text)


@pytest.mark.parametrize(("text", "value"), [("10%", 0.1), ("0.25", 0.25), ("100%", 1.0)])
def test_shares(text: str, value: float) -> None:
    assert arguments.fraction(text) == value


@pytest.mark.parametrize("text", ["0", "-1", "101%", "1.5", "many", "nan"])
def test_invalid_fractions(text: str) -> None:
    with pytest.raises(InvalidArgument, match=text):
        arguments.fraction(text)


# --- answers ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("bytes_", "text"),
    [(0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (1 << 20, "1.0 MiB"), (5 << 40, "5.0 TiB"), (None, "-")],
)
def test_sizes_are_readable(bytes_: int | None, text: str) -> None:
    assert output.size(bytes_) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0 s"), (0.25, "0.2 s"), (30, "30 s"), (150, "2 min"), (7300, "2 h"), (86_400 * 7, "7 d"), (None, "-")],
)
def test_durations_are_readable(seconds: float | None, text: str) -> None:
    assert output.format_seconds(seconds) == text


def test_tables_are_aligned_and_escape_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [("a", "1,234"), ("long\x1b[31m\nname", "7"), (None, "-")]
    output.show(output.Table([{"NAME": name, "COUNT": count} for name, count in rows]))
    assert capsys.readouterr().out.splitlines() == [
        "NAME                COUNT",
        "a                   1,234",
        "long\\x1b[31m\\nname      7",
        "-                       -",
    ]
    output.show(output.Table([]))
    assert capsys.readouterr().out == ""


def test_values_without_a_json_equivalent() -> None:
    value = {
        "bytes": b"text", "other bytes": b"\xff", "time": dt.datetime(2013, 1, 1, 5, tzinfo=dt.UTC),
        "local": dt.datetime.fromisoformat("2013-01-01T05:00:00.000001"), "date": dt.date(2013, 1, 1), "length": dt.timedelta(seconds=1.5),
        "decimal": Decimal("1.20"), "nan": float("nan"), "list": [b"a", None], "map": [("k", 1)],
    }  # fmt: skip
    assert output.jsonable(value) == {
        "bytes": "text", "other bytes": {"base64": "/w=="}, "time": "2013-01-01T05:00:00Z",
        "local": "2013-01-01T05:00:00.000001", "date": "2013-01-01", "length": 1_500_000, "decimal": "1.20", "nan": "nan",
        "list": ["a", None], "map": [["k", 1]],
    }  # fmt: skip


@pytest.mark.slow
@given(st.recursive(st.none() | st.booleans() | st.floats() | st.binary() | st.text() | st.integers(), st.lists))
@example([b"text", b"\xff", [math.nan, -math.inf, -0.0], 2**63 + 1, True, None])
def test_any_value_can_be_recovered_from_its_json(value: Any) -> None:
    def recover(shown: Any, original: Any) -> Any:
        if isinstance(original, list):
            return [recover(*pair) for pair in zip(shown, original, strict=True)]
        if isinstance(original, bytes):
            return shown.encode() if isinstance(shown, str) else base64.b64decode(shown["base64"])
        if isinstance(original, float) and not math.isfinite(original):
            return float(shown)
        return shown

    shown = json.loads(json.dumps(output.jsonable(value), allow_nan=False))
    assert repr(recover(shown, value)) == repr(value)  # repr also compares types, NaN and the sign of zero


def test_terminal_tables_and_progress_show_markup_as_text(capsys, monkeypatch) -> None:
    text = "[red]a[/b] :smile: {x}"
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    output.show(output.Table([{"NAME": text, "ID": "f" * 200}]))
    with progress_bar("push", quiet=False) as report:
        report(250, 1000, text)
    out, err = capsys.readouterr()
    assert out.startswith("\x1b[")
    assert out.splitlines()[1] == f"{text}  {'f' * 200}"
    assert text in err
    assert "25%" in err


@pytest.mark.parametrize("command", ["topic alter", "channel alter"])
def test_alter_help_shows_no_defaults(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main([*command.split(), "--help"])
    assert "default" not in capsys.readouterr().out


@pytest.mark.parametrize("command", ["serve", "check", "bench", "repair", "token create", "token list"])
def test_help_of_local_commands_omits_the_broker_option(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main([*command.split(), "--help"])
    assert "--broker URL" not in capsys.readouterr().out
    needed = ["x", "--read", "*"] if command == "token create" else []
    assert main([*command.split(), *needed, "--broker", "jjq://127.0.0.1:1"]) == 2
    assert "--store DIR" in capsys.readouterr().err
