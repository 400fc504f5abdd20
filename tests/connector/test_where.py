"""The source option `where`, without a JVM."""

import pickle
from collections.abc import Iterator

import pyarrow as pa
import pytest

import jjq
from tests.support import predicates
from tests.support.readers import batch, close_stores, drain, rows, source, stream, three_partitions, values


@pytest.fixture(scope="module")
def edges(tmp_path_factory: pytest.TempPathFactory) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path_factory.mktemp("where") / "store") as store:
        predicates.create_topic(store)
        yield store
    close_stores()


@pytest.mark.parametrize(("where", "expected"), predicates.SELECTED.items())
def test_selects_the_same_rows_with_and_without_statistics(edges: jjq.Store, where: str, expected: list[int]) -> None:
    assert predicates.selected(edges, where) == expected
    mask = batch(edges, where=where).rows.where.mask(predicates.ROWS.to_batches()[0])
    assert predicates.ROWS["id"].filter(mask).to_pylist() == expected
    assert edges.topic("t").read(columns=["id"], where=where).read_all()["id"].to_pylist() == expected


@pytest.mark.parametrize(
    "where",
    [
        "",
        "id =",
        "id = 1; id = 2",
        "id = 'open",
        "id",
        "ids = 1",
        "place.lon = 1",
        "place.* = 1",
        "id + 1 = 2",
        "abs(id) = 1",
        "id IN (SELECT 1)",
        "id = (SELECT 1)",
        "id IN ()",
        "id = 'x'",
        "id = '1.5'",
        "id = true",
        "id = day",
        "place = 1",
        "`the text` = 1",
        "`the text` LIKE 'a%'",
        "at > '2024-05-01'",
        "wall > '2024-05-01 10:00:00Z'",
        "day = '2024-02-30'",
        pytest.param("(" * 2000 + "ok" + ")" * 2000, id="deep"),
    ],
)
def test_invalid_and_unsupported_predicates_fail_at_load(edges: jjq.Store, where: str) -> None:
    with pytest.raises(jjq.InvalidArgument, match="where"):
        source(edges, where=where).schema()
    with pytest.raises(jjq.InvalidArgument):
        edges.topic("t").read(where=where)


@pytest.mark.parametrize(
    ("where", "offsets"),
    [
        ("id >= 3", [3, 4]),
        ("id = 4 OR tiny < 1 OR id = 0", [0, 1, 4]),
        ("id > 0 AND ok", [2]),
        ("_offset IN (3, 1) OR _offset >= 3", [1, 3, 4]),
        ("_offset > 0 AND _offset <= 2", [1, 2]),
        ("_partition = 1 OR _topic != 't'", []),
        ("_timestamp < '2000-01-01 00:00:00Z'", []),
    ],
)
def test_batches_and_streams_plan_only_matching_files(edges: jjq.Store, where: str, offsets: list[int]) -> None:
    reader = stream(edges, where=where, startingOffsets="earliest")
    start = reader.initialOffset()
    end = reader.latestOffset(start, reader.getDefaultReadLimit())
    for tasks in (batch(edges, where=where).partitions(), reader.partitions(start, end)):
        assert [n for task in tasks for each in task.value for n in range(each.start, each.end)] == offsets
        assert [row["id"] for row in rows(reader, tasks)] == offsets


def test_a_stream_advances_past_rows_that_do_not_match(store: jjq.Store) -> None:
    store.create_topic("t", schema=pa.schema({"n": pa.int64()})).push_many([{"n": n} for n in range(6)])
    reader = stream(store, where="n IN (0, 5)", startingOffsets="earliest", maxOffsetsPerTrigger=2)
    assert drain(reader, reader.initialOffset())[1] == [[{"n": 0}], [], [{"n": 5}]]


def test_filters_kafka_columns_without_sqlglot_on_executors(store: jjq.Store) -> None:
    three_partitions(store)
    sent = pickle.dumps(batch(store, columns="value", where="partition = 1 AND offset > 0 OR value = '20'"))
    assert b"sqlglot" not in sent
    reader = pickle.loads(sent)
    assert values(reader, reader.partitions()) == [b"11", b"20"]


def test_pushdown_warns_on_each_use(edges: jjq.Store, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        batch(edges, pushDownPredicate=True)
    assert ["pushDownPredicate" in each for each in caplog.messages] == [True, True]


@pytest.mark.parametrize(
    ("options", "warnings"),
    [
        ({"startingOffsets": "latest"}, 1),
        ({"startingOffsets": '{"t":{"0":-1}}'}, 1),
        ({"startingOffsets": '{"t":{"0":2}}', "endingOffsets": '{"t":{"0":2}}'}, 1),
        ({"startingTimestamp": "-1 hour", "endingTimestamp": "-2 hours"}, 1),
        ({"startingTimestamp": "-2 hours", "endingTimestamp": "-1 hour"}, 0),
        ({"startingOffsets": '{"t":{"0":5}}', "endingOffsets": '{"t":{"0":-1}}'}, 0),
    ],
)
def test_a_range_that_cannot_hold_a_record_warns(
    edges: jjq.Store, caplog: pytest.LogCaptureFixture, options: dict[str, str], warnings: int
) -> None:
    assert [log_slice for task in batch(edges, **options).partitions() for log_slice in task.value] == []
    assert len(caplog.records) == warnings


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "where",
    [
        "id < TRY_CAST(300 AS TINYINT)",
        "id > -TRY_CAST(128 AS TINYINT)",
        "d < TRY_CAST('-nan' AS DOUBLE)",
        "id = TRY_CAST('\u20031' AS INT)",
        "at > TRY_CAST('2024-05-01 10:00:00+19:00' AS TIMESTAMP)",
        "f = CAST('1.00000005960464477539062500001' AS FLOAT)",
        "at > TRY_CAST('2024-05-01 10:00Z' AS TIMESTAMP)",
        "id <= 9223372036854775808",
        "id = 0.0000000000000000001",
        f"price = 0.{'0' * 36}1",
        f"price > -({'1' * 35})",
        "d < 1e400",
    ],
)
def test_literals_that_spark_evaluates_differently_are_refused(edges: jjq.Store, where: str) -> None:
    with pytest.raises(jjq.InvalidArgument):
        source(edges, where=where).schema()
    with pytest.raises(jjq.InvalidArgument):
        edges.topic("t").read(where=where)


@pytest.mark.parametrize("columns", ["id,n", "id"])
@pytest.mark.parametrize(("where", "value"), [("n >= 0.5", 0.75), ("n = 0.75", 0.75), ("n > 3000000000", 2**40)])
@pytest.mark.slow
def test_a_stream_does_not_skip_a_match_in_a_widened_column(
    store: jjq.Store, columns: str, where: str, value: float
) -> None:
    topic = store.create_topic("t", schema={"id": pa.int64(), "n": pa.int32()})
    running = stream(store, where=where, columns=columns)
    start = running.initialOffset()
    topic.push_table(pa.table({"id": [7], "n": [value]}), merge_schema=True)
    with pytest.raises(jjq.SchemaMismatch):
        drain(running, start)
    assert drain(stream(store, where=where, columns="id"), start)[1] == [[{"id": 7}]]
