"""Inference and conversion of text values."""

import datetime as dt
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.loading.options import InputError, OptionError, parse_date_format, parse_encoding, parse_timezone
from tests.support.loading import load

DAY = dt.date(2021, 6, 7)
INSTANT = dt.datetime(2021, 6, 7, 14, 30, tzinfo=dt.UTC)


@pytest.fixture
def read(tmp_path):
    def read(cells, kind=None, **options):
        text = "v\n" + "".join(f'"{cell}"\n' for cell in cells.split("|"))
        return load(tmp_path / "in.csv", text, kind and f"v:{kind}", **options)["v"].to_pylist()

    return read


@pytest.mark.parametrize(
    "cells",
    [
        "75001|01067",
        "+4930123456",
        "0xAB|7",
        "12345678901234567890|1",
        "123456|12e345",
        "192.168.100.200",
        "555 123 456",
        "1,2|1,2,3",
        "f|f",
        "NA|NA",
        "1.5|1e999",
        "2021-06-07T14:30:00.123456789Z",
        "2021-06-07T14:30:00Z|2021-06-07T14:30:00",
        "2021-02-30",
        "07/06/21",
        "07/06/2021|soon",
    ],
)
def test_inference_keeps_text_that_another_type_would_change(read, cells):
    assert read(cells) == cells.split("|")


@pytest.mark.parametrize(
    ("cells", "kind", "values"),
    [
        ("1| -2 |NA|9223372036854775807", None, [1, -2, None, 2**63 - 1]),
        ("1|0.30000000000000004|1.000000000000000056e-01|1e5", None, [1.0, 0.1 + 0.2, 0.1, 1e5]),
        ("0.5|9007199254740993", None, [Decimal("0.5"), Decimal(2**53 + 1)]),
        ("0.12345678901234567890", None, [Decimal("0.12345678901234567890")]),
        ("1,250|3.5|(2.5)", None, [1250.0, 3.5, -2.5]),
        ("1,250|3,5|1.000", None, [1.25, 3.5, 1000.0]),
        ("t|f|TRUE", None, [True, False, True]),
        ("7 Jun 2021|June 7th, 2021|2021/6/7|07.06.2021", None, [DAY] * 4),
        ("6/7/2021|6/30/2021", None, [DAY, DAY.replace(day=30)]),
        ("2021-06-07T14:30:00.0000000Z|2021-06-07 16:30+02|Mon, 7 Jun 2021 2:30 PM GMT", None, [INSTANT] * 3),
        ("4.0|1e2|007|0x10", "int8", [4, 100, 7, 16]),
        ("yes|0", "bool", [True, False]),
        ("1,5|2", "decimal(3,1)", [Decimal("1.5"), Decimal(2)]),
        ("2021-06-07 00:00:00|20210607", "date", [DAY, DAY]),
        ("[1, 2]", "list<int64>", [[1, 2]]),
    ],
)
def test_values(read, cells, kind, values):
    found = read(cells, kind)
    assert found == values
    assert list(map(type, found)) == list(map(type, values))


@pytest.mark.parametrize(
    ("cell", "kind"),
    [
        ("4.5", "int64"),
        ("128", "int8"),
        ("0xFF", "int8"),
        ("1,000", "int64"),
        ("9007199254740993", "double"),
        ("1e400", "double"),
        ("1e39", "float"),
        ("1.25", "decimal(3,1)"),
        ("125", "decimal(3,1)"),
        ("2021-06-07 14:30", "date"),
        ("0000-01-01", "date"),
        ("2021-06-07T14:30:00.0000001Z", "timestamp"),
    ],
)
def test_value_that_would_change_is_refused(read, cell, kind):
    with pytest.raises(InputError, match=cell) as caught:
        read(f"|{cell}", kind)
    assert caught.value.details["line"] == 3


@pytest.mark.parametrize("kind", [None, "date"])
def test_date_order_comes_from_the_whole_file_or_the_flag(read, kind):
    with pytest.raises(InputError, match="--date-format"):
        read("07/06/2021", kind, malformed="drop")
    assert read("07/06/2021", kind, date_format=["%d/%m/%Y"]) == [DAY]
    assert read("07/06/2021|" * 20 + "30/06/2021", kind, batch_bytes=50)[0] == DAY


@pytest.mark.parametrize(
    ("text", "date_format"),
    [
        ("07/06/21 14:30:00", "%d/%m/%y %T"),
        ("2021-06-07 14:30", "%F %R"),
        ("06/07/21 02:30:00 PM", "%D %r"),
        ("7.6.21 14h30", "%d.%m.%y %kh%M"),
        ("7.6.21 2.30 PM", "%e.%m.%y %l.%M %p"),
    ],
)
def test_date_format_keeps_the_time_with_any_directive(read, text, date_format):
    assert read(text, date_format=[parse_date_format(date_format)], timezone=dt.UTC) == [INSTANT]


@pytest.mark.parametrize("formats", [["%D", "%e/%m/%y"], ["%x", "%d/%m/%y"]])
def test_column_chooses_between_date_formats_with_any_directive(read, formats):
    assert read("30/06/21|07/06/21", date_format=formats)[1] == DAY


def test_local_times_need_a_zone(read):
    with pytest.raises(InputError, match="--timezone"):
        read("2021-06-07 16:30", "timestamp")
    for zone in ("Europe/Berlin", "+02:00"):
        assert read("2021-06-07 16:30", timezone=parse_timezone(zone)) == [INSTANT]
    for clock_change in ("2021-03-28 02:30", "2021-10-31 02:30"):
        with pytest.raises(InputError, match=clock_change):
            read(clock_change, timezone=parse_timezone("Europe/Berlin"))


@pytest.mark.parametrize("parse", [parse_date_format, parse_encoding, parse_timezone])
def test_invalid_options(parse):
    for text in ("", "DD/MM/YYYY", "hex", "Europe"):
        with pytest.raises(OptionError):
            parse(text)


def test_negative_zero_keeps_its_sign(read):
    assert list(map(str, read("-0|0|1,5", "double"))) == ["-0.0", "0.0", "1.5"]


@pytest.mark.parametrize("kind", ["float", "double"])
def test_large_floats_load_as_they_are_exported(read, kind):
    values = pa.array([1.2345678901234567 * 10.0**power for power in range(30)]).cast(pa.type_for_alias(kind))
    assert read("|".join(values.cast(pa.string()).to_pylist()), kind) == values.to_pylist()


@pytest.mark.parametrize(("middle", "kind"), [(50_000_000_000_000_000, float), (50_000_000_000_000_001, str)])
def test_large_integers_among_fractions_are_doubles_only_if_all_are_exact(tmp_path, middle, kind):
    cells = ["2.5e-22", "40000000000000000", str(middle), "60000000000000000", "1.5e+30"]
    table = load(tmp_path / "numbers.csv", "\n".join(["seconds", *cells]))
    assert table["seconds"].to_pylist() == [kind(cell) for cell in cells]
