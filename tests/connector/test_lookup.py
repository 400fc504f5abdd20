"""The arguments of `lookup`, the work of its tasks, and the warning that names it."""

import pickle
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq import DefaultSource
from pyspark_jjq.lookups import arguments
from pyspark_jjq.lookups.matcher import Matcher
from pyspark_jjq.lookups.table import TableAddress, TableDefinition
from pyspark_jjq.read import repeated_scans
from tests.support.connector_broker import broker

__all__ = ["broker"]

ACCOUNTS = TableDefinition("t", pa.schema({"org": pa.string(), "Id": pa.int64(), "name": pa.string()}), ("org", "Id"))
NUMBER_TYPES = [pa.int8(), pa.int32(), pa.int64(), pa.decimal128(4, 2), pa.decimal128(38, 0), pa.decimal128(38, 38)]
INTEGERS = [0, 1, -1, 99, 100, 127, 128, -128, -129, 257, 2**32 + 1, 2**53 + 1, 2**63 - 1, -(2**63), 2**64 + 1]
NUMBERS = list(map(Decimal, [*INTEGERS, 10**38 - 1, "0.5", "-0.5", "0.501", "1.25", "99.99", "1e-38"]))


def options_of(store):
    return {"url" if "://" in store.location else "path": store.location}


def matcher_of(options):
    """Return a lookup of the column `n` of topic `t`, as a task gets it."""
    address = TableAddress.of("t", options, is_remote=False)
    table = TableDefinition.of(address.open())
    return pickle.loads(pickle.dumps(Matcher.of(address, table, [table.find_column("n")])))


def values_of(matcher, *keys):
    return pa.concat_arrays(matcher.match(list(map(pa.array, keys)))).field(0).to_pylist()


@pytest.fixture
def topic(store):
    topic = store.create_topic("t", schema={"id": pa.int32(), "n": pa.int32()}, key="id", partitions=2)
    topic.push_many([{"id": 1, "n": 10}, {"id": 2, "n": None}])
    return topic


def numbers_in(data_type):
    if pa.types.is_integer(data_type):
        limit = 2 ** (data_type.bit_width - 1)
        return [number for number in INTEGERS if -limit <= number < limit]
    units = {number: Fraction(number) * 10**data_type.scale for number in NUMBERS}
    return [number for number, unit in units.items() if unit.denominator == 1 and abs(unit) < 10**data_type.precision]


@pytest.mark.sampled(fast=1)
@pytest.mark.embedded
@pytest.mark.parametrize("key_type", NUMBER_TYPES, ids=str)
def test_numbers_of_any_type_match_by_exact_value(store, key_type):
    positions = {number: position for position, number in enumerate(numbers_in(key_type))}
    rows = pa.table({"id": pa.array(list(positions), key_type), "n": list(positions.values())})
    store.create_topic("t", schema=rows.schema, key="id").push_table(rows)
    matcher = matcher_of(options_of(store))
    for frame_type in NUMBER_TYPES:
        keys = [*numbers_in(frame_type), None]
        assert values_of(matcher, pa.array(keys, frame_type)) == list(map(positions.get, keys)), frame_type


def test_row_of_nulls_differs_from_a_missing_row(store, topic):
    [matches] = matcher_of(options_of(store)).match([pa.array([2, 3, 1, None, 1])])
    assert matches.field(0).to_pylist() == [None, None, 10, None, 10]
    assert matches.field(1).to_pylist() == [True, False, True, False, True]


@pytest.mark.parametrize("wrap", [str, lambda text: [{"text": text}]], ids=["text", "nested"])
def test_repeats_of_one_large_value_come_in_bounded_arrays(store, monkeypatch, wrap):
    monkeypatch.setattr("pyspark_jjq.lookups.matcher._RESULT_BYTES", 50_000)
    values = {key: wrap("x" * 10_000 if key == 7 else str(key)) for key in range(200)}
    rows = pa.table({"id": list(values), "n": list(values.values())})
    store.create_topic("t", schema=rows.schema, key="id", partitions=2).push_table(rows)
    keys = [None, *range(210), *[7] * 40, None]
    arrays = list(matcher_of(options_of(store)).match([pa.array(keys)]))
    assert pa.concat_arrays(arrays).field(0).to_pylist() == list(map(values.get, keys))
    assert max(array.nbytes for array in arrays) < 61_000
    assert len(arrays) == 9


def test_tasks_follow_deletes_wider_types_and_overwrites(store, topic):
    matcher = matcher_of(options_of(store))
    assert values_of(matcher, [1, 2**40]) == [10, None]
    topic.delete(1)
    store.alter_topic("t", add_columns={"more": str})
    store.alter_topic("t", change_columns={"id": int, "n": int})
    store.topic("t").push_many([{"id": 2**40, "n": 7, "more": "x"}, {"id": 3, "n": 2**40}])
    assert values_of(matcher, [1, 2**40]) == [None, 7]
    with pytest.raises(jjq.SchemaMismatch):
        values_of(matcher, [3])
    assert values_of(matcher_of(options_of(store)), [3]) == [2**40]
    store.overwrite_topic("t", pa.table({"id": [1], "n": [11], "more": ["y"]}))
    assert values_of(matcher, [1, 2**40]) == [11, None]


@pytest.mark.parametrize(
    ("row", "key"),
    [({"id": 1, "n": 1}, "n"), ({"id": "1", "n": 1}, "id"), ({"id": 1, "m": 1}, "id"), ({"id": 1, "n": "1"}, "id")],
)
def test_replacement_with_another_key_or_column_fails(store, topic, row, key):
    matcher = matcher_of(options_of(store))
    store.delete_topic("t")
    store.create_topic("t", schema={name: type(value) for name, value in row.items()}, key=key).push(row)
    with pytest.raises(jjq.SchemaMismatch):
        values_of(matcher, [1])


def test_replacement_may_reorder_the_key_and_respell_columns(store):
    store.create_topic("t", schema={"a": int, "b": int, "n": int}, key=["a", "b"])
    matcher = matcher_of(options_of(store))
    assert values_of(matcher, [1], [2]) == [None]
    store.delete_topic("t")
    store.create_topic("t", schema={"N": int, "B": int, "A": int}, key=["B", "A"]).push({"A": 1, "B": 2, "N": 3})
    assert values_of(matcher, [1, 2], [2, 1]) == [3, None]


@pytest.mark.embedded
def test_token_reaches_the_broker_but_no_repr(topic, broker):
    matcher = matcher_of(broker)
    assert values_of(matcher, [1, 5]) == [10, None]
    assert broker["token"] not in repr(matcher)


@pytest.mark.embedded
def test_relative_path_is_the_drivers(store, topic, monkeypatch):
    monkeypatch.chdir(store.path.parent)
    matcher = matcher_of({"path": store.path.name})
    monkeypatch.chdir(store.path)
    assert values_of(matcher, [1]) == [10]


@pytest.mark.embedded
@pytest.mark.parametrize("schema", [None, {"id": int, "n": int}])
def test_topic_without_a_key_is_refused(store, schema):
    store.create_topic("t", schema=schema)
    with pytest.raises(jjq.InvalidArgument):
        matcher_of(options_of(store))


@pytest.mark.parametrize("options", [{}, {"path": "p", "versionAsOf": 1}, {"path": "p", "token": "t"}])
def test_invalid_options_are_refused(options):
    with pytest.raises(jjq.InvalidArgument):
        TableAddress.of("t", options, is_remote=False)


def test_on_may_have_any_order_and_case():
    assert arguments.key_sources(ACCOUNTS, ["id", "ORG"]) == {"org": "ORG", "Id": "id"}
    assert arguments.key_sources(ACCOUNTS, {"a": "id", "b": "org"}) == {"org": "b", "Id": "a"}


@pytest.mark.parametrize("on", ["id", [], None, ["org", 1], ["org", "id", "name"], {"a": "id", "b": "id", "c": "org"}])
def test_on_must_be_exactly_the_key(on):
    with pytest.raises(jjq.InvalidArgument):
        arguments.key_sources(ACCOUNTS, on)


def added_names(columns, frame_columns):
    fields = arguments.added_columns(ACCOUNTS, columns, {"org": "org", "Id": "user"}, ["org", "user", *frame_columns])
    return {name: field.name for name, field in fields.items()}


def test_columns_selects_and_renames():
    assert added_names(None, []) == {"name": "name"}
    assert added_names([], []) == {}
    assert added_names("org, id, name", []) == {"id": "Id", "name": "name"}
    assert added_names({"name": "other_name"}, ["name"]) == {"other_name": "name"}


@pytest.mark.parametrize("columns", [None, ["name"], ["nmae"], ["_deleted"], {"name": "x", "id": "X"}, 5])
def test_unknown_or_clashing_columns_are_refused(columns):
    with pytest.raises(jjq.InvalidArgument):
        added_names(columns, ["NAME"])


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("options", "large_rows", "batch_ids", "warnings"),
    [
        ({}, 2, ["4", "5", "6"], 1),
        ({"liveRead": "true"}, 2, ["4", "5", "6"], 1),
        ({}, 3, ["4", "5"], 0),
        ({}, 2, ["4", "4"], 0),
        ({}, 2, [None, None], 0),
        ({"where": "id in (1, 2)"}, 1, ["4", "5"], 0),
        ({"latestByKey": "false"}, 2, ["4", "5"], 0),
    ],
)
def test_only_repeated_scans_of_a_large_table_warn(
    store, topic, options, large_rows, batch_ids, warnings, tmp_path, monkeypatch, caplog
):
    properties = {"sql.streaming.queryId": "query"}
    context = SimpleNamespace(getLocalProperty=properties.get)
    monkeypatch.setattr(repeated_scans, "LARGE_ROWS", large_rows)
    monkeypatch.setattr(repeated_scans, "TaskContext", SimpleNamespace(get=lambda: context))
    monkeypatch.setattr("pyspark.SparkFiles.getRootDirectory", lambda: str(tmp_path))
    source = DefaultSource(options_of(store) | {"topic": "t", "latestByKey": "true"} | options)
    reader = source.reader(source.schema())
    tasks = reader.partitions()
    for batch_id in batch_ids:
        properties["streaming.sql.batchId"] = batch_id
        assert sum(len(rows) for task in tasks for rows in reader.read(task)) == 2
    assert caplog.text.count("pyspark_jjq.lookup") == warnings
