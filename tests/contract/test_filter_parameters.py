"""`params` puts values into a filter. No value can change what the filter tests."""

import enum
import math
import random
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import jjq
from jjq.filters.language import parse_where
from jjq.filters.parameters import bind

NAMES = ["o'brien", r"back\slash", "x' OR 'a' = 'a", "?", "plain"]
NOON = datetime(2024, 5, 1, 12, 0, 0, 1, tzinfo=UTC)
COLUMNS = {
    "flag": (bool, [True, False]),
    "whole": (int, [-(2**63), 2**63 - 1]),
    "wide": (float, [0.1, -math.inf]),
    "narrow": (pa.float32(), [0.7, 0.5]),
    "price": ("decimal(10,2)", [Decimal("-19.99"), Decimal("1E+3")]),
    "word": (str, ["", "é\\%\n😀"]),
    "raw": (bytes, [b"", b"\x00'\xff"]),
    "uid": (UUID, [UUID(int=1), UUID(int=2**127)]),
    "day": (date, [date(1, 1, 1), NOON.date()]),
    "clock": (time, [time(0), NOON.time()]),
    "instant": (datetime, [NOON, NOON.replace(tzinfo=timezone(timedelta(hours=5, minutes=30)))]),
    "naive": (pa.timestamp("us"), [NOON.replace(tzinfo=None), NOON.replace(microsecond=0, tzinfo=None)]),
}
Name = enum.Enum("Name", {"PLAIN": "plain"}, type=str)


@pytest.fixture
def people(store):
    topic = store.create_topic("people", schema={"id": int, "name": str})
    topic.push_many([{"id": number, "name": name} for number, name in enumerate(NAMES)])
    return topic


@pytest.fixture
def typed(store):
    topic = store.create_topic("typed", schema={"id": int} | {name: kind for name, (kind, _) in COLUMNS.items()})
    for number in (0, 1):
        topic.push({"id": number} | {name: values[number] for name, (_, values) in COLUMNS.items()})
    topic.push({"id": 2})
    return topic


def ids(topic, where, params=None):
    return topic.read(where=where, params=params).read_all()["id"].to_pylist()


def test_every_read_takes_params(people, caplog):
    for number, name in enumerate(NAMES):
        assert ids(people, "name = ?", [name]) == [number]
    options = {"where": "name = $name", "params": {"name": NAMES[1]}}
    assert list(people.to_pandas(**options)["id"]) == [1]
    assert list(people.scan_polars(**options).filter(id=1).collect()["id"]) == [1]
    assert people.change_feed(**options).read_all()["id"].to_pylist() == [1]
    assert not caplog.records


@pytest.mark.slow
def test_every_correction_takes_params(store, people):
    assert store.delete_rows("people", "name = ?", params=[NAMES[2]]) == 1
    store.overwrite_topic("people", [{"id": 9, "name": NAMES[1]}], "name = ?", params=[NAMES[1]])
    assert store.redact("people", "name IN ?", params=[[NAMES[0]]], columns=["name"]) == 1
    assert store.delete_rows("people", "name IN ?", params=[[]]) == 0
    with pytest.raises(jjq.InvalidArgument):
        store.overwrite_topic("people", [], params=["plain"])
    names = {row["id"]: row["name"] for row in store.topic("people").read().read_all().to_pylist()}
    assert names == {0: None, 3: "?", 4: "plain", 9: NAMES[1]}


@pytest.mark.slow
@pytest.mark.embedded
def test_params_select_the_same_rows_as_in_sql(store, typed):
    cases = [
        ("id = $2 OR id = $1", (0, 2)),
        ("id >= $low AND id <= $low", {"low": 1}),
        ("id BETWEEN ? AND ?", [1, 2]),
        ("id = -?", [-1]),
        ("id IN (?, ?)", [0, None]),
        ("id IN ?", [[0, 2]]),
        ("id IN ?", [[]]),
        ("id NOT IN ?", [[]]),
        ("word = ?", [None]),
        ("word IS NOT DISTINCT FROM ?", [None]),
        ("? IS NULL OR id = 1", [None]),
        ("contains(word, ?)", ["\\"]),
        ("price = ?", [-19.99]),
        ("id < ?", [1.5]),
    ]
    for name, (_, values) in COLUMNS.items():
        cases += [(f"{name} = ?", [value]) for value in values]
    for where, params in cases:
        sql_rows = store.sql(f"SELECT id FROM typed WHERE {where} ORDER BY id", params).fetchall()
        assert ids(typed, where, params) == [number for (number,) in sql_rows], (where, params)


@pytest.mark.embedded
def test_values_of_other_libraries_are_accepted(people, typed):
    for name in (Name.PLAIN, Path("plain"), np.str_("plain"), pa.scalar("plain")):
        assert ids(people, "name = ?", [name]) == [4]
    for numbers in (np.array([1, 2]), pd.Series([1, 2]), pa.array([1, 2]), {1, 2}, range(1, 3)):
        assert ids(people, "id in ?", [numbers]) == [1, 2]
    assert ids(typed, "instant = ?", [pd.Timestamp(NOON)]) == [0]
    assert ids(typed, "day = ?", [np.datetime64("2024-05-01")]) == [1]
    for unit in ("h", "s", "us", "ns"):
        noon = np.datetime64("2024-05-01T12", unit)
        assert ids(typed, "naive = ?", [noon]) == [1]
        assert ids(typed, "naive IN ?", [np.array([noon])]) == [1]


@pytest.mark.embedded
def test_wrong_params_are_refused(store, typed):
    for where, params in [
        ("id = ?", None),
        ("id = ?", []),
        ("id = ?", [1, 2]),
        ("id = ?", {"id": 1}),
        ("id = ?", {1}),
        ("id = $id", [1]),
        ("word = ?", "a"),
        ("word = '?'", ["a"]),
        ("word IN ?", ["ab"]),
        ("id = ? /* AND flag", [1]),
        ("id = ?", [[1]]),
        ("id = ?", [object()]),
        ("id = ?", [10**5000]),
        ("word = ?", [1]),
        ("word = ?", ["\ud800"]),
        ("price = ?", [Decimal("NaN")]),
        ("raw = ?", [UUID(int=1)]),
        ("day = ?", [NOON]),
        ("instant = ?", [NOON.replace(tzinfo=None)]),
        ("instant = ?", [pd.NaT]),
        ("instant = ?", [pd.Timestamp(NOON) + pd.Timedelta(1)]),
        ("naive > ?", [np.datetime64("NaT", "us")]),
        ("naive > ?", [np.datetime64(1, "ns")]),
        ("id < ?", [np.datetime64("10000-01-01")]),
        ("id = ?", [np.timedelta64(1, "ns")]),
        ("? IS NULL", {"column": "word"}),
        ("missing IN ?", [[]]),
    ]:
        with pytest.raises(jjq.InvalidArgument):
            store.delete_rows("typed", where, params=params)
    assert typed.count() == 3


def test_generated_text_matches_only_itself():
    choices = random.Random(1)
    fragments = [*"'\"`\\?%_\n\r\0 né😀", "$a", "--", "/*", "*/", "#}", "{{", "u0041", " OR true "]
    conditions = [
        "`a?` = ?",
        "/* ? ' /* ? */ */ `a?`=? -- ?",
        "-- it's\n`a?` IN ('it''s ?', \"$b ?\", 'b\\' ?', r'b\\', ?)",
    ]
    for _ in range(300):
        text = "".join(choices.choices(fragments, k=choices.randrange(6)))
        rows = pa.record_batch({"a?": [text, f"{text}z"]})
        where = bind(choices.choice(conditions), [text])
        predicate = parse_where(where, {"a?": rows.field(0)}, strict=True, exact=True)
        assert predicate.mask(rows).to_pylist() == [True, False], where


def test_unknown_escape_warns_once_and_its_advice_works(people, caplog):
    assert ids(people, r"name = r'back\slash' OR name = 'a\tb' -- 'c\d'") == [1]
    assert not caplog.records
    for _ in range(2):
        assert ids(people, r"name = 'back\slash'") == []
    (warning,) = caplog.messages
    assert "params" in warning
    advised_literal = warning.split()[-1]
    assert ids(people, f"name = {advised_literal}") == [1]
