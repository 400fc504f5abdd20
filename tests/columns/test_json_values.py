"""A JSON value gives the same row through a push, a file and a pipe."""

import random

import pytest

from tests.columns import reference
from tests.columns.reference import WRITERS, stored
from tests.support.json_values import VALUES

NUMBERS = ["0.00000012", "1.50", "1e3", "1E+03", "-2.5e-7", "0.0000000", "1e999", "1" + "0" * 30]
writers = pytest.mark.parametrize("write", WRITERS.values())


@pytest.mark.slow
def test_the_reference_table_is_current():
    assert reference.PAGE.read_text(encoding="utf-8") == reference.render(), "run python -m tests.columns.reference"


@writers
def test_number_in_a_text_column_keeps_its_text(write):
    for text in NUMBERS:
        assert stored(write, "string", text) == f'`"{text}"`'
        assert stored(write, "string", f'{{"a": [{text}]}}') == rf'`"{{\"a\":[{text}]}}"`'
        assert stored(write, "list<string>", f"[{text}]") == f'`["{text}"]`'
        assert stored(write, "map<string,string>", f'{{"a": {text}}}') == f'`[["a","{text}"]]`'


@writers
@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        ("int64", "1e3", "1000"),
        ("int64", '"9007199254740993"', "9007199254740993"),
        ("double", "0.00000012", "1.2e-07"),
        ("double", '"Infinity"', '"inf"'),
        ("decimal(10,8)", "0.50e1", '"5.00000000"'),
        ("bool", '"false"', "false"),
        ("date", '"2026-03-01T00:00:00Z"', '"2026-03-01"'),
        ("timestamp", '"2026-03-01T09:30:00,5+01:00[Europe/Paris]"', '"2026-03-01T08:30:00.500000Z"'),
        ("map<int64,int64>", '[["1", "2"]]', "[[1,2]]"),
        ("double", '"9007199254740993"', None),
        ("decimal(38,18)", "87e23", None),
        ("decimal(38,18)", "25116911252420320357969032049", None),
        ("decimal(38,2)", "336e-41", None),
        ("double", "1" + "0" * 400, None),
        ("float", "-1" + "0" * 400, None),
        ("date", '"2026-03-01T00:00:00+01:00"', None),
        ("time", '"24:00:00"', None),
        ("timestamp", '"2026-03-01T09:30:00+05:45"', '"2026-03-01T03:45:00Z"'),
        ("timestamp", '"2026-03-01T09:30:00+05:75"', None),
        ("timestamp", '"2026-03-01 09:30:00-0360"', None),
        ("timestamp", '"2026-03-01T09:30:00+01:00:60"', None),
        ("timestamp", '"0001-01-01T00:00:00+01:00[Europe/Paris]"', None),
    ],
    ids=lambda value: str(value)[:30],
)
def test_all_writers_store_or_refuse(write, kind, value, expected):
    assert stored(write, kind, value) == ("Refused" if expected is None else f"`{expected}`")


@pytest.mark.parametrize("kind", ["struct<a:int64>", "map<string,int64>"])
def test_empty_text_is_not_an_empty_object(kind):
    assert [stored(write, kind, '""') for write in WRITERS.values()] == ["Refused", "`null`", "Refused"]


@pytest.mark.slow
def test_a_file_stores_the_decimals_that_a_push_does():
    chance = random.Random(1)
    for _ in range(500):
        kind = chance.choice(["decimal(38,37)", "decimal(38,18)", "decimal(38,2)", "decimal(38,0)", "decimal(10,2)"])
        value = str(chance.randrange(10 ** chance.randrange(1, 45)))
        value += chance.choice(["", "", "." + "0" * chance.randrange(45) + chance.choice("01")])
        value += chance.choice(["", f"e{chance.randrange(-9, 10)}", f"e{chance.randrange(-60, 140)}"])
        value = chance.choice([value, f'"{value}"', f"-{value}"])
        assert stored(reference.loaded, kind, value) == stored(reference.pushed, kind, value), (kind, value)


@pytest.mark.slow
@pytest.mark.parametrize("kind", reference.CASES)
def test_writers_that_accept_a_value_store_the_same(kind):
    """Only a file's bulk parser gives the integer -0 a sign."""
    for value in {*VALUES, *NUMBERS, *(each for values in reference.CASES.values() for each in values)} - {"-0"}:
        cells = {stored(write, kind, value) for write in WRITERS.values()}
        assert len(cells - {"Refused"}) <= 1, (value, cells)
