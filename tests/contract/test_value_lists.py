"""A list parameter may be longer than a filter's text, and selects the same rows as its literals would."""

import math
import random
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import pyarrow as pa
import pytest

import jjq
from jjq import wire
from jjq.filters import parameters, predicates
from jjq.filters.language import parse_where
from jjq.filters.parameters import bind
from jjq.filters.value_lists import MAX_VALUES
from jjq.format.statistics import Bounds
from jjq.server.flight.filters import unpack_where

IDS = [UUID(int=number) for number in range(1000)]
NOON = datetime(2024, 5, 1, 12, 0, 0, 1, tzinfo=UTC)
INTEGERS = [0, 1, -128, 127, 2**31, 2**53 + 1, 2**63 - 1, -(2**63)]
DECIMALS = [Decimal(text) for text in ("1.00", "-0", "0.7", "-19.99", "1E+3")]
COLUMNS = {
    pa.bool_(): [True, False],
    pa.int8(): INTEGERS[:4],
    pa.int64(): INTEGERS,
    pa.float32(): [0.7, 0.5, 1.0, math.nan],
    pa.float64(): [0.7, 0.0, -0.0, 1.0, 2.0**53, math.nan, -math.inf],
    pa.decimal128(10, 2): DECIMALS,
    pa.decimal128(38, 30): DECIMALS,
    pa.string(): ["", "1", "0.7", "é\\%'?\n😀", "2024-05-01", str(IDS[1])],
    pa.binary(): [b"", b"1", b"\x00'\xff"],
    pa.date32(): [date.min, NOON.date()],
    pa.time64("us"): [time(0), NOON.time()],
    pa.timestamp("us", "UTC"): [NOON, NOON + timedelta(microseconds=1)],
    pa.timestamp("us"): [NOON.replace(tzinfo=None), datetime.fromisoformat("2024-05-01")],
}
OTHER_VALUES = [None, IDS[1], 2**63, 10**37, 10**38, Decimal("1E-35"), *INTEGERS, *DECIMALS]
ALL_VALUES = [*OTHER_VALUES, *(value for values in COLUMNS.values() for value in values)]


def matches_of(where, rows, exact):
    """Whether each row matches, or None if the filter is refused. Statistics must never rule out a match."""
    try:
        predicate = parse_where(where, {"x": rows.field(0)}, exact=exact)
        matches = predicate.mask(rows).fill_null(False).to_pylist()
    except jjq.InvalidArgument:
        return None
    for value, is_match in zip(rows["x"].to_pylist(), matches, strict=True):
        if is_match and value is not None:
            bound = value.encode() if isinstance(value, str) else None if value != value else value
            assert predicate.may_match(Bounds(bound, bound, 0, 1))
    return matches


@pytest.mark.exhaustive
def test_generated_lists_match_as_their_literals_do(monkeypatch):
    choices = random.Random(1)
    accepted_count = 0
    for _ in range(1200):
        kind, column_values = choices.choice(list(COLUMNS.items()))
        rows = pa.record_batch({"x": pa.array([*column_values, None], kind)})
        lists = [choices.choices(column_values, k=choices.randrange(4)) for _ in range(2)]
        lists[0] += choices.choices(choices.choice([[None], OTHER_VALUES, ALL_VALUES]), k=choices.randrange(3))
        if choices.random() < 0.05:
            lists[0] = IDS[:2]
        condition = choices.choice(["x IN ? OR x NOT IN ?", "NOT (x IN ?) AND NOT x IN ?", "x IN $2 AND x IN $1"])
        exact = choices.random() < 0.5
        expected_matches = matches_of(bind(condition, lists), rows, exact)
        with monkeypatch.context() as patch:
            patch.setattr(parameters, "MAX_CHARACTERS", 0)
            if choices.random() < 0.5:
                patch.setattr(predicates, "_MANY_CONSTANTS", 0)
                patch.setattr(predicates, "_CONSTANTS_PER_LOOKUP", 0)
            where = bind(condition, lists)
            received_where = unpack_where(where.sql, wire.encode(where.lists))
            assert matches_of(received_where, rows, exact) == expected_matches, (kind, condition, lists)
        accepted_count += expected_matches is not None
    assert accepted_count > 600


def test_statistics_rule_out_exactly_the_ranges_without_a_value():
    field = pa.field("x", pa.int64())
    numbers = random.Random(1).sample(range(0, 100_000, 7), 5000)
    predicate = parse_where(bind("x IN ?", [numbers]), {"x": field})
    negation = parse_where(bind("x NOT IN ?", [numbers]), {"x": field})
    number_set = set(numbers)
    for low in range(-10, 300):
        assert predicate.may_match(Bounds(low, low + 3, 0, 2)) != number_set.isdisjoint(range(low, low + 4))
        assert negation.may_match(Bounds(low, low, 0, 2)) == (low not in number_set)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [None, "id"])
def test_every_call_takes_a_long_list(store, key):
    topic = store.create_topic("t", schema={"id": UUID, "number": int}, partitions=2, key=key)
    topic.push_many([{"id": value, "number": number} for number, value in enumerate(IDS)])
    options = {"where": "id IN $ids AND number >= $low AND id IN $ids", "params": {"ids": IDS[:600], "low": 100}}
    expected_numbers = list(range(100, 600))
    assert topic.count(**options) == 500
    assert sorted(topic.read(**options).read_all()["number"].to_pylist()) == expected_numbers
    assert sorted(topic.to_pandas(latest_by_key=bool(key), **options)["number"]) == expected_numbers
    assert sorted(topic.change_feed(**options).read_all()["number"].to_pylist()) == expected_numbers
    assert topic.scan_polars(**options).filter(number=100).collect()["id"].to_list() == [str(IDS[100])]
    assert topic.count(where="id NOT IN ?", params=[[*IDS[:600], None]]) == 0
    assert store.delete_rows("t", "id NOT IN ?", params=[iter(IDS[:700])]) == 300
    topic = store.overwrite_topic("t", [{"id": IDS[0], "number": 0}], "id IN ?", params=[IDS[:600]])
    if not key:
        assert store.redact("t", "id NOT IN ?", params=[IDS[:650]], columns=["id"]) == 50
    rows = topic.read(latest_by_key=bool(key), where="id IS NOT NULL").read_all()
    assert sorted(rows["number"].to_pylist()) == [0, *range(600, 700 if key else 650)]


def test_long_list_of_offsets_selects_only_those(store):
    topic = store.create_topic("t", schema={"id": int})
    topic.push_table(pa.table({"id": range(100)}))
    rows = topic.read(where="_offset IN ? AND _topic IN ?", params=[range(1, 30_000, 3), [*map(str, range(5000)), "t"]])
    assert rows.read_all()["id"].to_pylist() == list(range(1, 100, 3))


@pytest.mark.slow
def test_filter_takes_a_million_values(store):
    topic = store.create_topic("t", schema={"id": int})
    topic.push_many([{"id": number} for number in (-1, 0, MAX_VALUES - 1, MAX_VALUES)])
    assert topic.count(where="id IN ?", params=[range(MAX_VALUES)]) == 2
    assert store.delete_rows("t", "id NOT IN ?", params=[range(MAX_VALUES)]) == 2


def test_lists_beyond_the_limit_are_refused():
    with pytest.raises(jjq.InvalidArgument):
        bind("a IN ? OR b IN ?", [[1], [1] * MAX_VALUES])


@pytest.mark.parametrize(
    "lists",
    [{}, [], [{}, {}], [[1]], [{"other": []}], [{"integer": ["1"]}], [{"text": "a"}], [{"decimal": ["NaN"]}]],
)
def test_malformed_lists_of_a_request_are_refused(lists):
    with pytest.raises(jjq.InvalidArgument):
        parse_where(unpack_where("x IN (?)", wire.encode(lists)), {"x": pa.field("x", pa.int64())})
