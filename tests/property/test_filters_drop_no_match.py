"""Pruning by min/max statistics never drops a row that matches the filter."""

import base64
import datetime as dt
import math
import uuid
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from pyspark.sql.datasource import (
    EqualNullSafe,
    EqualTo,
    GreaterThan,
    GreaterThanOrEqual,
    In,
    IsNotNull,
    IsNull,
    LessThan,
    LessThanOrEqual,
    Not,
    StringContains,
    StringEndsWith,
    StringStartsWith,
)

import jjq
from jjq.catalog.rows import staged_segment
from jjq.columns.schema import TIMESTAMP, physical_schema_of
from jjq.directory.log.check import check_sealed
from jjq.errors import DamagedSegment
from jjq.format.codec import NO_TS
from jjq.format.sealed import SEALED_BATCH_BYTES, SealedWriter
from jjq.format.statistics import (
    KEY,
    TEXT_BYTES,
    Bounds,
    BoundsCollector,
    bounds_match,
    bounds_of,
    bounds_of_all,
    of_column,
    read,
    truncate_upper_bound,
)
from pyspark_jjq.read.where.filters import translate
from pyspark_jjq.schemas import spark_field
from tests.support.tiers import by_tier

UTC = dt.UTC
FLOATS = st.one_of(st.sampled_from([0.0, -0.0, math.nan, math.inf, -math.inf, 5e-324]), st.floats(width=32))
LONG = st.builds(
    lambda head, n, tail: head + "\U0010ffff" * n + tail,
    st.text("aé\x00", max_size=3),
    st.integers(0, 20),
    st.text("ab", max_size=2),
)
BYTES = st.one_of(
    st.binary(max_size=3), st.builds(lambda n, end: b"\xff" * n + end, st.integers(60, 70), st.binary(max_size=2))
)
TIMES = st.datetimes(dt.datetime(1, 1, 2), dt.datetime(9999, 12, 30))  # noqa: DTZ001 - a zone is given below
VALUES: dict[str, tuple[pa.DataType, st.SearchStrategy[Any]]] = {
    "long": (pa.int64(), st.one_of(st.integers(-3, 3), st.integers(-(2**63), 2**63 - 1))),
    "byte": (pa.int8(), st.integers(-128, 127)),
    "boolean": (pa.bool_(), st.booleans()),
    "float": (pa.float32(), FLOATS),
    "double": (pa.float64(), FLOATS),
    "text": (pa.string(), st.one_of(st.text("ab", max_size=2), LONG)),
    "bytes": (pa.binary(), BYTES),
    "day": (pa.date32(), st.dates()),
    "instant": (pa.timestamp("us", "UTC"), TIMES.map(lambda each: each.replace(tzinfo=UTC))),
    "local": (pa.timestamp("us"), TIMES),
    "decimal": (pa.decimal128(6, 2), st.decimals(-999, 999, places=2)),
}
KINDS = (EqualTo, EqualNullSafe, GreaterThan, GreaterThanOrEqual, LessThan, LessThanOrEqual)


def translated(each: Any, kind: pa.DataType) -> Any:
    return translate(each, {"c": spark_field(pa.field("c", kind))})


def kept(column: pa.Array, each: Any) -> list[Any]:
    return column.filter(translated(each, column.type).mask(pa.record_batch({"c": column}))).to_pylist()


def condition(each: Any) -> Any:
    """The statistics condition for a filter on a column of the fixture's topics."""
    [name] = each.attribute
    kinds = {**dict(zip(SCHEMA.names, SCHEMA.types, strict=True)), "late": pa.float64(), "value": pa.binary()}
    predicate = translate(each, {name: spark_field(pa.field(name, kinds[name]))})
    return SimpleNamespace(column=name, may_match=predicate.may_match)


def order(value: Any) -> Any:
    """A sort key that matches Spark: NaN equals itself and is greatest, and text compares by bytes."""
    if isinstance(value, float):
        return (math.isnan(value), 0.0 if math.isnan(value) else value)
    return value.encode() if isinstance(value, str) else value


def matches(each: Any, value: Any) -> bool:
    """Whether SQL keeps a row with this value, computed independently of the code under test."""
    if isinstance(each, Not):
        child = each.child
        operands = [value, *(child.value if isinstance(child, In) else [getattr(child, "value", None)])]
        return not matches(child, value) and (
            isinstance(child, IsNull | IsNotNull | EqualNullSafe) or None not in operands
        )
    if isinstance(each, IsNull):
        return value is None
    if isinstance(each, IsNotNull):
        return value is not None
    if isinstance(each, EqualNullSafe) and each.value is None:
        return value is None
    if value is None:
        return False
    if isinstance(each, In):
        return any(wanted is not None and order(wanted) == order(value) for wanted in each.value)
    if each.value is None:
        return False
    if isinstance(each, StringStartsWith):
        return str(value).startswith(each.value)
    if isinstance(each, StringEndsWith):
        return str(value).endswith(each.value)
    if isinstance(each, StringContains):
        return each.value in value
    at, wanted = order(value), order(each.value)
    found: bool = {
        EqualTo: at == wanted, EqualNullSafe: at == wanted, GreaterThan: at > wanted, GreaterThanOrEqual: at >= wanted,
        LessThan: at < wanted, LessThanOrEqual: at <= wanted,
    }[type(each)]  # fmt: skip
    return found


def filters(values: st.SearchStrategy[Any], *, text: bool) -> st.SearchStrategy[Any]:
    some = st.one_of(values, st.none())
    found = [
        st.builds(lambda kind, value: kind(("c",), value), st.sampled_from(KINDS), some),
        st.builds(lambda found: In(("c",), tuple(found)), st.lists(some, min_size=1, max_size=3)),
        st.sampled_from([IsNull(("c",)), IsNotNull(("c",))]),
    ]
    if text:
        kinds = st.sampled_from([StringStartsWith, StringEndsWith, StringContains])
        found.append(st.builds(lambda kind, value: kind(("c",), value), kinds, values))
    return st.one_of(*found, st.builds(Not, st.one_of(found)))


@st.composite
def columns(draw: st.DrawFn) -> tuple[pa.Array, Any]:
    """A column, and a filter whose value often occurs in it."""
    name = draw(st.sampled_from(sorted(VALUES)))
    kind, values = VALUES[name]
    found = draw(st.lists(st.one_of(values, st.none()), min_size=1, max_size=5))
    present = [value for value in found if value is not None]
    near = st.one_of(values, st.sampled_from(present)) if present else values
    return pa.array(found, kind), draw(filters(near, text=name == "text"))


def said(column: pa.Array) -> Bounds | None:
    found = of_column(column)
    if found is None:
        return None
    low, high, nulls = found
    return Bounds(None if low is None else low.as_py(), None if high is None else high.as_py(), nulls, len(column))


@pytest.mark.slow
@settings(max_examples=by_tier(default=120, full=500))
@given(columns())
def test_no_matching_batch_or_row_is_pruned(given_: tuple[pa.Array, Any]) -> None:
    column, each = given_
    assume(translated(each, column.type) is not None)
    wanted = [value for value in column.to_pylist() if matches(each, value)]
    bounds = said(column)
    if bounds is not None:
        assert bounds_match(bounds, column)
        if wanted:
            assert translated(each, column.type).may_match(bounds)
    assert repr(kept(column, each)) == repr(wanted)


@pytest.mark.slow
@settings(max_examples=by_tier(default=120, full=500))
@given(st.data(), st.sampled_from(sorted(VALUES)))
def test_no_file_with_a_matching_row_is_pruned(data: st.DataObject, name: str) -> None:
    kind, values = VALUES[name]
    drawn = data.draw(st.lists(st.lists(st.one_of(values, st.none()), min_size=1, max_size=3), min_size=1, max_size=4))
    found = [pa.array(batch, kind).to_pylist() for batch in drawn]  # a float column has less precision than Python
    present = [value for batch in found for value in batch if value is not None]
    near = st.one_of(values, st.sampled_from(present)) if present else values
    pushed = data.draw(filters(near, text=name == "text"))
    test = translated(pushed, kind)
    assume(test is not None)
    field = pa.field("c", kind)
    collected = BoundsCollector(physical_schema_of(pa.schema([field])))
    for batch in found:
        collected.add(sealed_rows(pa.table({"c": pa.array(batch, kind)}), physical_schema_of(pa.schema([field]))))
    said = read(collected.metadata(), len(found))
    whole = bounds_of_all(said, field, sum(map(len, found)))
    each = bounds_of(said, field, [len(batch) for batch in found])
    assert (whole is None) == (None in each)
    if whole is not None and not test.may_match(whole):
        assert not any(one is None or test.may_match(one) for one in each)
        assert not any(matches(pushed, value) for batch in found for value in batch)


@given(st.binary(max_size=TEXT_BYTES + 3))
def test_truncated_maximum_is_not_below_its_value(value: bytes) -> None:
    found = truncate_upper_bound(value)
    assert found is None or (found >= value and len(found) <= TEXT_BYTES)


def test_filters_with_values_of_another_type_prune_nothing() -> None:
    for value in ("2", b"2", 2.5, 2**63, True, dt.date(2013, 1, 1), dt.datetime(2013, 1, 1)):  # noqa: DTZ001 - of no zone is meant
        assert translated(LessThan(("c",), value), pa.int64()) is None
    assert translated(GreaterThan(("c",), dt.datetime(2014, 1, 1)), TIMESTAMP) is None  # noqa: DTZ001 - of no zone is meant


@pytest.mark.parametrize(
    ("kind", "values", "each", "may"),
    [
        (pa.int64(), [3, 5, None], EqualTo(("c",), 6), False),
        (pa.int64(), [3, 5, None], GreaterThan(("c",), 5), False),
        (pa.int64(), [3, 5], IsNull(("c",)), False),
        (pa.int64(), [None, None], IsNotNull(("c",)), False),
        (pa.int64(), [None], LessThan(("c",), 9), False),
        (pa.int64(), [3, 5], In(("c",), (1, 9, None)), False),
        (pa.float64(), [1.0, 2.0], GreaterThan(("c",), 2.0), False),
        (pa.float64(), [1.0, math.nan], GreaterThan(("c",), 2.0), True),
        (pa.float64(), [-0.0], LessThan(("c",), 0.0), False),
        (pa.string(), ["ab", "ac"], StringStartsWith(("c",), "b"), False),
        (pa.string(), ["b" * 60], GreaterThan(("c",), "c"), False),
        (pa.decimal128(6, 2), [Decimal("1.50")], GreaterThan(("c",), Decimal("1.5")), False),
        (pa.date32(), [dt.date(2013, 1, 1)], LessThan(("c",), dt.date(2013, 1, 1)), False),
    ],
)
def test_statistics_rule_out_impossible_matches(kind: pa.DataType, values: list[Any], each: Any, may: bool) -> None:
    bounds = said(pa.array(values, kind))
    assert bounds is not None
    assert translated(each, kind).may_match(bounds) is may


@pytest.mark.parametrize(
    ("values", "each", "left"),
    [
        ([1.0, math.nan, 3.0, None], GreaterThan(("c",), 2.0), [math.nan, 3.0]),
        ([0.0, -0.0, 1.0], EqualTo(("c",), -0.0), [0.0, -0.0]),
        ([0.0, -0.0, 1.0], In(("c",), (-0.0,)), [0.0, -0.0]),
        ([1, 2, None], In(("c",), (2, None)), [2]),
        ([1, 2, None], EqualNullSafe(("c",), None), [None]),
        ([1, 2, None], IsNotNull(("c",)), [1, 2]),
        (["ab", "b", None], StringStartsWith(("c",), "a"), ["ab"]),
        ([b"x", b"y"], EqualTo(("c",), bytearray(b"y")), [b"y"]),
    ],
)
def test_rows_that_do_not_match_are_left_out(values: list[Any], each: Any, left: list[Any]) -> None:
    assert repr(kept(pa.array(values), each)) == repr(left)


def test_decimal_that_spark_may_have_rounded_prunes_nothing() -> None:
    """Spark's worker builds the value with Python's default precision of 28 digits."""
    wide = Decimal(12345678901234567890123456789012345678)
    rounded = +wide
    assert rounded != wide
    kind = pa.decimal128(38, 0)
    for each in (EqualTo(("c",), rounded), In(("c",), (Decimal(1), rounded)), LessThan(("c",), rounded)):
        assert translated(each, kind) is None
    assert translated(EqualTo(("c",), Decimal("9" * 27)), kind) is not None


@pytest.mark.parametrize(
    ("kind", "value", "usable"),
    [
        (pa.date32(), dt.date(1582, 10, 15), False),
        (pa.date32(), dt.date(1582, 10, 4), True),
        (TIMESTAMP, dt.datetime(1582, 10, 15, 1, tzinfo=UTC), False),
        (TIMESTAMP, dt.datetime(1582, 10, 16, 23, tzinfo=UTC), False),
        (TIMESTAMP, dt.datetime(1582, 10, 17, tzinfo=UTC), True),
        (pa.timestamp("us"), dt.datetime(1582, 10, 15), True),  # noqa: DTZ001 - of no zone, which Spark leaves as it is
    ],
)
def test_days_missing_from_the_old_calendar_prune_nothing(kind: pa.DataType, value: Any, usable: bool) -> None:
    """Spark maps each of the ten days before 15 October 1582 to that date."""
    assert (translated(GreaterThan(("c",), value), kind) is not None) is usable


def test_long_text_has_no_statistics() -> None:
    assert said(pa.array(["x" * (TEXT_BYTES + 1)])) is None
    assert said(pa.array([[1]])) is None


SCHEMA = pa.schema([("number", pa.int64()), ("name", pa.string()), ("list", pa.list_(pa.int64()))])


def numbers(first: int, count: int) -> pa.Table:
    rows = range(first, first + count)
    return pa.table({"number": rows, "name": [f"n{i}" for i in rows], "list": [[i] for i in rows]}, schema=SCHEMA)


@pytest.fixture
def topic(tmp_path: Path) -> Any:
    """Sealed files with 0 to 9 and 10 to 19, the second with an extra column, and an active file."""
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema=SCHEMA)
        topic.push_table(numbers(0, 10), writer_id="w", batch_id=0)
        topic = store.alter_topic("t", add_columns=pa.schema([("late", pa.float64())]))
        late = numbers(10, 10).append_column("late", pa.array([float(i) for i in range(10, 20)]))
        topic.push_table(late, writer_id="w", batch_id=1)
        topic.push({"number": 20})
        yield topic
        assert store.verify().ok


def ranges(topic: Any, *tests: Any) -> list[tuple[int, int]]:
    log = topic.reader
    return [(each.start, each.end) for each in log.where(log.plan(0, 0, 21), tests)]


def test_sealed_files_that_cannot_match_are_left_out_and_the_active_one_stays(topic: Any) -> None:
    assert ranges(topic, condition(EqualTo(("number",), 12))) == [(10, 20), (20, 21)]
    assert ranges(topic, condition(StringStartsWith(("name",), "n1"))) == [(0, 10), (10, 20), (20, 21)]
    assert ranges(topic, condition(GreaterThan(("name",), "n2"))) == [(0, 10), (20, 21)]
    assert ranges(topic, condition(IsNull(("list",)))) == [(0, 10), (10, 20), (20, 21)]


def test_a_file_older_than_a_column_has_nulls_there(topic: Any) -> None:
    assert ranges(topic, condition(GreaterThan(("late",), 0.0))) == [(10, 20), (20, 21)]
    assert ranges(topic, condition(IsNull(("late",)))) == [(0, 10), (20, 21)]


def test_file_may_pass_each_condition_while_no_batch_passes_both(tmp_path: Path) -> None:
    """The file's statistics then prune nothing, so its batch statistics decide."""
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema={"number": int, "text": str}, compression=None)
        rows = 3 * SEALED_BATCH_BYTES // 100
        topic.push_table(pa.table({"number": range(rows), "text": ["x" * 90] * rows}), writer_id="w", batch_id=0)
        wanted = condition(EqualTo(("number",), rows // 2))
        [(first, last)] = ranges_of(topic, rows, wanted)
        assert 0 < first <= rows // 2 < last < rows
        assert ranges_of(topic, rows, wanted, condition(LessThan(("number",), first))) == []
        assert ranges_of(topic, rows, condition(EqualTo(("number",), rows))) == []


def test_compaction_writes_statistics(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema=SCHEMA, segment_rows=10)
        for first in (0, 10, 20):
            topic.push_table(numbers(first, 10))
        store.maintain()
        kinds = {each.kind for each in (s.segment for s in topic.reader.plan(0, 0, 20))}
        assert kinds == {"arrow"}
        assert (0, 10) not in ranges_of(topic, 20, condition(GreaterThan(("number",), 30)))
        assert store.verify().ok


def test_file_statistics_are_read_once(topic: Any) -> None:
    wanted = condition(EqualTo(("number",), 12))
    assert ranges(topic, wanted) == [(10, 20), (20, 21)]
    left_out, path = topic.reader.plan(0, 0, 10), Path(topic.segments()[0].path)
    moved = path.rename(path.with_suffix(".moved"))
    topic.reader.close()  # also closes its cached files
    try:
        assert topic.reader.where(left_out, [wanted]) == []
        assert topic.reader.where(left_out, [condition(EqualTo(("number",), 5))]) == left_out
    finally:
        moved.rename(path)


def ranges_of(topic: Any, end: int, *tests: Any) -> list[tuple[int, int]]:
    return [(each.start, each.end) for each in topic.reader.where(topic.reader.plan(0, 0, end), tests)]


def test_statistics_are_in_the_footer_for_every_arrow_reader(topic: Any) -> None:
    first = topic.segments()[0]
    with pa.memory_map(first.path) as mapped, pa.ipc.open_file(mapped) as file:
        assert list(file.metadata) == [b"jjq-bounds", b"jjq-batches", b"jjq-saved-bytes"]
        assert file.read_all()["number"].to_pylist() == list(range(10))


def test_file_without_statistics_is_not_pruned(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t")
        topic.push_table(pa.table({"value": [b"x", b"y"]}), writer_id="w", batch_id=0)
        assert ranges_of(topic, 2, condition(EqualTo(("value",), b"z"))) == [(0, 2)]


BOUND = pa.array([0], pa.int64())


@pytest.mark.parametrize(
    "said",
    [
        None,
        BOUND,
        pa.array([[1]]),
        pa.StructArray.from_arrays([BOUND], ["low"]),
        pa.StructArray.from_arrays([pa.array(["a"]), pa.array(["b"]), BOUND], ["low", "high", "nulls"]),
        pa.StructArray.from_arrays([BOUND, BOUND, pa.array(["0"])], ["low", "high", "nulls"]),
        pa.StructArray.from_arrays([pa.array([math.nan]), pa.array([math.nan]), BOUND], ["low", "high", "nulls"]),
        pa.StructArray.from_arrays(
            [pa.array([0], pa.timestamp("us", "No/Zone"))] * 2 + [BOUND], ["low", "high", "nulls"]
        ),
        pa.array([None], pa.struct([("low", pa.int64()), ("high", pa.int64()), ("nulls", pa.int64())])),
    ],
)
def test_statistics_in_an_unknown_format_are_ignored(
    tmp_path: Path, said: pa.Array | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, pa.schema([("number", pa.int64() if said is None else said.type)])) as writer:
        if said is not None:
            writer.write_batch(pa.record_batch({"number": said}))
    footer = {KEY: base64.b64encode(sink.getvalue().to_pybytes())}
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema=SCHEMA)
        with monkeypatch.context() as patch:
            patch.setattr(BoundsCollector, "metadata", lambda _: footer)
            topic.push_table(numbers(10, 3), writer_id="w", batch_id=0)
        assert ranges_of(topic, 3, condition(EqualTo(("number",), 11))) == [(0, 3)]
        assert store.verify().ok


def test_verify_detects_statistics_that_do_not_match_the_rows(tmp_path: Path) -> None:
    schema = physical_schema_of(SCHEMA)
    for right in (True, False):
        batch, other = (sealed_rows(numbers(first, 3), schema) for first in (0, 1))
        writer = SealedWriter(tmp_path, uuid.uuid4().hex, schema)
        writer.write(batch)
        if not right:
            writer._bounds = BoundsCollector(schema)
            writer._bounds.add(other)
        writer.finish()
        segment = staged_segment(writer.to_staged_file("0" * 32, "t", 0, 1), 0, NO_TS, 1)
        if right:
            check_sealed(tmp_path, segment, schema)
        else:
            with pytest.raises(DamagedSegment, match="'number'"):
                check_sealed(tmp_path, segment, schema)


def sealed_rows(table: pa.Table, schema: pa.Schema) -> pa.RecordBatch:
    rows = len(table)
    stamps = pa.array([1] * rows, pa.int64()).cast(schema.field(0).type)
    system = [stamps, *(pa.nulls(rows, schema.field(i).type) for i in (1, 2))]
    return pa.RecordBatch.from_arrays([*system, *(each.combine_chunks() for each in table.columns)], schema=schema)
