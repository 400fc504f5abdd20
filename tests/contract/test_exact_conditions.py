"""`delete_rows` removes the rows that `store.sql` shows, or refuses a condition that has two readings."""

import re

import pyarrow as pa
import pytest

import jjq

ROWS = pa.table(
    {
        "id": [1, 2, 3],
        "login": [r"SHOP\till", r"SHOP\desk", "it's"],
        "score": pa.array([0.7, -0.1, 2**24], pa.float32()),
    }
)


@pytest.fixture(params=[None, "id"])
def remaining(store, request):
    topic = store.create_topic("t", schema=ROWS.schema, key=request.param, sync="none")
    with store.stage() as stage:  # sealed, so that statistics prune
        stage.write(topic, ROWS)
        store.commit(stage.finish())
    return lambda: set(store.topic("t").read(latest_by_key=bool(topic.key)).read_all()["id"].to_pylist())


def shown(store, where):
    return {row[0] for row in store.sql(f"SELECT id FROM t WHERE {where}").fetchall()}


@pytest.mark.sampled(10, fast=1)
@pytest.mark.embedded
@pytest.mark.parametrize(
    ("template", "number"),
    [
        ("score < {}", "0.7"),
        ("{} = score", "-0.1"),
        ("score NOT IN ({}, 5)", "'0.7'"),
        ("score BETWEEN {} AND 1", "0.7"),
        ("score >= {}", "16777217"),
    ],
)
def test_condition_that_depends_on_float_rounding_is_refused_with_advice(store, remaining, template, number):
    expected = shown(store, template.format(number))
    with pytest.raises(jjq.InvalidArgument) as caught:
        store.delete_rows("t", template.format(number))
    assert remaining() == {1, 2, 3}
    store.delete_rows("t", template.format(re.search(r"CAST\(\S+ AS FLOAT\)", str(caught.value))[0]))
    assert remaining() == {1, 2, 3} - expected


@pytest.mark.sampled(10, fast=2)
@pytest.mark.embedded
@pytest.mark.parametrize(
    "where",
    [
        "score < 0.3",
        "score < 0.7 AND id > 1",
        "score < CAST('0.7' AS DOUBLE)",
        "score NOT IN (0.7, 1e0)",
        "NOT contains(login, 'desk')",
    ],
)
def test_unambiguous_condition_deletes_the_rows_that_sql_selects(store, remaining, where):
    expected = shown(store, where)
    assert store.delete_rows("t", where) == len(expected) > 0
    assert remaining() == {1, 2, 3} - expected


def test_an_unknown_escape_is_refused_with_an_exact_spelling(store, remaining):
    with pytest.raises(jjq.InvalidArgument) as caught:
        store.delete_rows("t", r"login = 'SHOP\desk'")
    assert store.delete_rows("t", rf"login IN ({str(caught.value).split()[-1]}, 'it\'s')") == 2
    assert remaining() == {1}
