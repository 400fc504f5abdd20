"""Filters that Spark pushes down: the rows that a read returns, compared with applying them row by row."""

import datetime as dt
import operator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyspark.sql.datasource import (
    EqualNullSafe,
    EqualTo,
    Filter,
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
from pyspark.sql.types import StringType, StructField

import jjq
from jjq.base.clock import from_us
from pyspark_jjq.read.where.filters import translate
from tests.support.readers import batch, close_stores, rows

EPOCH_US = 1_357_034_400_000_000
COMPARISONS: dict[type[Any], Any] = {
    EqualTo: operator.eq, GreaterThan: operator.gt, GreaterThanOrEqual: operator.ge, LessThan: operator.lt,
    LessThanOrEqual: operator.le, EqualNullSafe: operator.eq,
}  # fmt: skip


def row_passes(each: Any, row: dict[str, Any]) -> bool | None:
    """The SQL result, computed independently of the code under test."""
    if isinstance(each, Not):
        found = row_passes(each.child, row)
        return None if found is None else not found
    value = row[each.attribute[0]]
    if isinstance(each, In):
        if value in each.value:
            return True
        return None if None in each.value else False
    if isinstance(each, IsNull):
        return False
    if isinstance(each, IsNotNull):
        return True
    if each.value is None:
        return False if isinstance(each, EqualNullSafe) else None
    return bool(COMPARISONS[type(each)](value, each.value))


def comparisons(column: str, values: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    some = st.one_of(values, st.none())
    plain = st.builds(lambda kind, value: kind((column,), value), st.sampled_from(list(COMPARISONS)), some)
    several = st.builds(lambda found: In((column,), tuple(found)), st.lists(some, min_size=1, max_size=3))
    either = st.one_of(plain, several, st.just(IsNotNull((column,))), st.just(IsNull((column,))))
    return st.one_of(either, st.builds(Not, either))


filters = st.lists(
    st.one_of(
        comparisons("topic", st.sampled_from(["a", "b", "c"])),
        comparisons("partition", st.integers(-1, 3)),
        comparisons("offset", st.integers(-2, 12)),
        comparisons("timestamp", st.integers(-2, 12).map(lambda s: from_us(EPOCH_US + s))),
    ),
    max_size=4,
)
ROWS = [
    {"topic": topic, "partition": p, "offset": offset, "timestamp": from_us(EPOCH_US + stamp)}
    for topic in ("a", "b")
    for p in range(3)
    for offset, stamp in enumerate((0, 9, 1, 8, 2, 7))
]


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    with jjq.open(tmp_path_factory.mktemp("filters") / "store") as store:
        for row in ROWS:
            topic = store.create_topic(row["topic"], partitions=3, timestamps="producer", sync="none", exist_ok=True)
            topic.push(b"", partition=row["partition"], timestamp=row["timestamp"])
        yield store
    close_stores()


def filtering(store, pushed, **options):
    reader = batch(store, subscribe="a,b", pushDownPredicate=True, **options)
    assert list(reader.pushFilters(pushed)) == pushed
    return reader


@given(filters)
@pytest.mark.slow
def test_a_read_returns_the_rows_that_pass_all_filters(filled, pushed):
    reader = filtering(filled, pushed, columns="topic,partition,offset,timestamp")
    wanted = [row for row in ROWS if all(row_passes(each, row) for each in pushed)]
    assert rows(reader, reader.partitions()) == wanted


def test_filters_combine_with_the_where_option(filled):
    reader = filtering(filled, [LessThan(("offset",), 2)], columns="offset", where="topic = 'a' AND partition = 1")
    assert rows(reader, reader.partitions()) == [{"offset": 0}, {"offset": 1}]


@pytest.mark.parametrize(
    ("pushed", "topics"),
    [
        (StringStartsWith(("topic",), "a"), {"a"}),
        (StringEndsWith(("topic",), "b"), {"b"}),
        (StringContains(("topic",), "c"), set()),
        (Not(StringContains(("topic",), "a")), {"b"}),
    ],
)
def test_text_filters_on_the_topic_skip_whole_topics(filled, pushed, topics):
    assert {each.topic for task in filtering(filled, [pushed]).partitions() for each in task.value} == topics


@pytest.mark.parametrize(
    "pushed",
    [
        EqualTo(("headers", "key"), "x"),
        EqualTo(("offset", "x"), 1),
        EqualTo(("offset",), 1.0),
        EqualTo(("partition",), True),
        EqualTo(("topic",), 1),
        GreaterThan(("timestamp",), dt.datetime(2013, 1, 1)),  # noqa: DTZ001 - that it is naive is the point
        GreaterThan(("timestamp",), 5),
        Filter(),
    ],
)
def test_an_unsupported_filter_is_left_to_spark(filled, pushed):
    reader = filtering(filled, [pushed])
    assert len(rows(reader, reader.partitions())) == len(ROWS)


def test_collated_text_is_left_to_spark():
    assert translate(EqualTo(("s",), "a"), {"s": StructField("s", StringType("UTF8_LCASE"))}) is None
