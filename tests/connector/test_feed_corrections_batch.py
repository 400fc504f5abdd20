"""Batch reads of a change feed that cross the corrections of a table without a key."""

import itertools
import json
import pickle
from collections import Counter

import pyarrow as pa
import pytest

import jjq
from pyspark_jjq import versions
from pyspark_jjq.adapter.size import spark_bytes
from tests.readers.model import moment
from tests.support import connector_broker, kept_topics
from tests.support.adapter_requests import Adapter, Frame, at_least
from tests.support.connector_broker import broker
from tests.support.readers import batch
from tests.support.writers import save, sink

pytestmark = pytest.mark.slow

__all__ = ["broker"]

REMOVALS = ("delete", "update_preimage")


def records(ids, n):
    return [{"id": key, "n": n} for key in ids]


def changes(change_type, ids, n):
    return [(key, n, change_type) for key in ids]


def create(store, name="t", **settings):
    settings = {"schema": {"id": int, "n": int}, "partitions": 3, "history": "7 days", "sync": "none"} | settings
    return store.create_topic(name, **settings)


def append(store, ids, n, name="t"):
    """Write one version, with each ID in the partition of its remainder."""
    topic = store.topic(name)
    for row in records(ids, n):
        topic.push(row, partition=row["id"] % topic.partitions)
    topic.versions()


def update(store, key, n):
    """Set a row's `n`, as Spark's UPDATE does."""
    topic = store.topic("t")
    row = topic.read(where=f"id = {key}", metadata=["_partition", "_offset"]).read_all().to_pylist()[0]
    schema = pa.schema({"id": pa.int64(), "n": pa.int64(), "_partition": pa.int32(), "_offset": pa.int64()})
    edit = pa.RecordBatch.from_pylist([row | {"n": n}], schema).append_column("_jjq_is_delete", pa.array([False]))
    save(sink(store), edit, read_at=jjq.ReadPoint.of(topic), has_edit_columns=True, operation="update")


# The changes of each version of `corrected`.
CHANGES = {
    1: changes("insert", range(6), 1),
    2: changes("delete", [1, 5], 1),
    3: changes("insert", [6, 7], 3),
    4: [(2, 1, "update_preimage"), (2, 4, "update_postimage")],
    5: changes("delete", [6, 7], 3) + changes("insert", [7, 8], 3),
    6: [*changes("delete", [0, 3, 4], 1), (2, 4, "delete"), *changes("delete", [7, 8], 3), (9, 6, "insert")],
    7: changes("insert", [10, 11], 7),
}


@pytest.fixture
def corrected(store):
    """Write the versions of CHANGES, and return the time before each."""
    create(store)
    statements = [
        lambda: append(store, range(6), 1),
        lambda: store.delete_rows("t", "id IN (1, 5)"),
        lambda: append(store, [6, 7], 3),
        lambda: update(store, 2, 4),
        lambda: store.overwrite_topic("t", records([7, 8], 3), where="n = 3"),
        lambda: store.overwrite_topic("t", records([9], 6)),
        lambda: append(store, [10, 11], 7),
    ]
    times = {}
    for version, statement in zip(CHANGES, statements, strict=True):
        times[version] = moment().isoformat()
        statement()
    return times


def expected(first=1, last=7):
    return Counter((*row, version) for version in range(first, last + 1) for row in CHANGES[version])


def by_task(reader):
    """Return the rows of each task, which is pickled as in Spark."""
    tasks = pickle.loads(pickle.dumps(list(reader.partitions())))
    return [[row for rows in reader.read(task) for row in rows.to_pylist()] for task in tasks]


def as_changes(reader):
    rows = itertools.chain(*by_task(reader))
    return [(row["id"], row["n"], row["_change_type"], row["_commit_version"]) for row in rows]


def feed_options(options):
    has_versions = options.keys() & {"startingVersion", "endingVersion"}
    return {"readChangeFeed": True} | ({} if has_versions else {"metadata": "_commit_version"}) | options


def plain(store, **options):
    return batch(store, **feed_options(options))


def frame_of(store, **options):
    return Frame(store, topic="t", **feed_options(options))


def adapted(store, **options):
    return frame_of(store, **options).ask("scan", cores=1).attachment


def in_catalog(store, **options):
    adapter = Adapter(store)
    options = {name: str(value) for name, value in options.items()}
    columns = ["id", "n", "_change_type", "_commit_version"]
    table = adapter.table("t$feed", options=options)
    return adapter.call("scan", table=table, moment={}, options=options, columns=columns)[1]


every_reader = pytest.mark.parametrize("reader_of", [plain, adapted, in_catalog])


@pytest.mark.sampled(8)
@every_reader
@pytest.mark.parametrize(("first", "last"), [(0, None), (2, 2), (2, 5), (3, 3), (4, 6), (5, 99), (6, None), (7, 7)])
def test_versions_select_changes_in_any_topic(store, corrected, reader_of, first, last):
    ending = {} if last is None else {"endingVersion": last}
    found = as_changes(reader_of(store, startingVersion=first, **ending))
    assert Counter(found) == expected(max(first, 1), min(last or 7, 7))


@pytest.mark.sampled(5)
@every_reader
@pytest.mark.parametrize(("first", "last"), [(1, 7), (2, 4), (3, 3), (4, 6)])
def test_times_select_changes_in_any_topic(store, corrected, reader_of, first, last):
    ending = {"endingTimestamp": corrected[last + 1]} if last < 7 else {}
    assert Counter(as_changes(reader_of(store, startingTimestamp=corrected[first], **ending))) == expected(first, last)


@pytest.mark.parametrize("version", [2, 3, 6])
def test_ending_timestamp_of_a_commit_needs_a_choice(store, corrected, version):
    [*_, last_row] = itertools.chain(*by_task(plain(store, startingVersion=version, endingVersion=version)))
    bounds = {"startingTimestamp": corrected[1], "endingTimestamp": last_row["_commit_timestamp"].isoformat()}
    with pytest.raises(jjq.InvalidArgument) as raised:
        plain(store, **bounds).partitions()
    assert raised.value.details["option"] == "endingTimestamp"
    assert expected(1, version).keys() >= set(as_changes(plain(store, endingBoundInclusive=True, **bounds)))
    if version != 3:  # whose pushes have different times
        assert Counter(as_changes(plain(store, endingBoundInclusive=True, **bounds))) == expected(1, version)
        assert Counter(as_changes(plain(store, endingBoundInclusive=False, **bounds))) == expected(1, version - 1)


@pytest.mark.parametrize("unit", ["version", "time"])
def test_changes_clause_crosses_corrections(store, corrected, monkeypatch, unit):
    monkeypatch.setattr(versions, "SPARK", (4, 2))
    times = {version.version: version.timestamp for version in store.topic("t").versions()}
    start, end = ("2", "5") if unit == "version" else (times[2], times[5])
    clause = {"deduplication": "none", "unit": unit, "start": start, "end": end}
    arguments = {"changes_clause": clause | {"includes_start": True, "includes_end": True}}
    adapter = Adapter(store)
    found = adapter.scan(adapter.table("t", **arguments), **arguments)
    assert Counter(row[:4] for row in found) == expected(2, 5)
    assert {row[4].isoformat() for row in found if row[3] == 5} == {
        pa.scalar(times[5], pa.timestamp("us", "UTC")).as_py().isoformat()
    }


@pytest.mark.sampled(4)
@every_reader
@pytest.mark.parametrize(
    "options", [{}, {"minPartitions": 9}, {"maxRecordsPerPartition": 2}], ids=["default", "min-tasks", "max-rows"]
)
def test_tasks_follow_the_order_of_the_changes(store, corrected, reader_of, options):
    reader = reader_of(store, startingVersion=0, **options)
    found = as_changes(reader)
    assert Counter(found) == expected()
    order = [(version, change_type not in REMOVALS) for _, _, change_type, version in found]
    assert order == sorted(order)
    sizes = list(map(len, by_task(reader)))
    assert options.get("minPartitions", 1) <= len(sizes) <= (30 if options else 2)
    assert max(sizes) <= options.get("maxRecordsPerPartition", 100)


@pytest.mark.parametrize("reader_of", [plain, adapted])
def test_live_read_gains_later_corrections_in_order(store, corrected, reader_of):
    reader = reader_of(store, startingVersion=2, liveRead=True, minPartitions=3)
    [task] = reader.partitions()
    store.delete_rows("t", "id = 10")
    found = [tuple(row.values())[:4] for rows in reader.read(task) for row in rows.to_pylist()]
    assert Counter(found) == expected(2) + Counter([(10, 7, "delete", 8)])


@pytest.mark.core
def test_live_tasks_share_a_correction_that_follows_their_plan(store):
    create(store)
    append(store, range(6), 1)
    reader = plain(store, startingVersion=1, liveRead=True, minPartitions=3)
    tasks = reader.partitions()
    store.delete_rows("t", "id IN (1, 5)")
    found = [tuple(row.values())[:4] for task in tasks for rows in reader.read(task) for row in rows.to_pylist()]
    assert Counter(found) == expected(1, 2)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("unit", ["version", "time"])
@pytest.mark.parametrize(("first", "last"), [(2, None), (2, 5), (2, 99), (7, None), (7, 7)])
def test_dataframe_keeps_its_rows_and_tasks(store, corrected, unit, first, last):
    starting = {"startingVersion": first} if unit == "version" else {"startingTimestamp": corrected[first]}
    ending = {} if last is None else {"endingVersion": last}
    frame = frame_of(store, minPartitions=4, **starting, **ending)
    first_rows = by_task(frame.ask("scan", exactTasks=True).attachment)
    assert sum(map(len, first_rows)) == expected(first, min(last or 7, 7)).total()
    append(store, [12], 8)
    store.delete_rows("t", "id = 10")
    store.maintain()
    assert by_task(frame.ask("scan", exactTasks=True).attachment) == first_rows
    filtered_rows = by_task(frame.ask("scan", exactTasks=True, filters=at_least(4)).attachment)
    assert filtered_rows == [[row for row in task if row["n"] >= 4] for task in first_rows]


def test_scans_of_one_statement_end_at_one_moment(store, corrected):
    adapter = Adapter(store)
    arguments = {"options": {"startingVersion": "2"}}
    table = adapter.table("t$feed", **arguments)
    statement_moment = adapter.ask("size", table=table, moment={}, **arguments)["moment"]
    store.delete_rows("t", "id = 10")
    assert Counter(row[:4] for row in adapter.scan(table, moment=statement_moment, **arguments)) == expected(2)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("where", "matches"),
    [
        ("n = 4", lambda key, n, change_type, version: n == 4),
        (
            "_change_type = 'delete' AND id > 4",
            lambda key, n, change_type, version: change_type == "delete" and key > 4,
        ),
        ("_commit_version IN (3, 4)", lambda key, n, change_type, version: version in (3, 4)),
        ("_topic = 't'", lambda key, n, change_type, version: True),
    ],
    ids=["column", "change-type", "version", "topic"],
)
@pytest.mark.parametrize("reader_of", [plain, adapted])
def test_filter_tests_each_image(store, corrected, reader_of, where, matches):
    found = as_changes(reader_of(store, startingVersion=0, where=where))
    assert sorted(found) == sorted(row for row in expected() if matches(*row))


def test_pruned_columns_counts_and_limits_have_every_change(store, corrected):
    frame = frame_of(store, startingVersion=0)
    total = expected().total()
    assert frame.ask("count").reply["count"] == total
    assert len(frame.rows(columns=[])) == total
    types = Counter(row["_change_type"] for row in frame.rows(columns=["_change_type"]))
    assert types == Counter(change_type for _, _, change_type, _ in expected())
    first_rows = [{"column": ["id"], "descending": False, "nulls_first": True, "limit": 1}]
    assert frame.rows(columns=["id"], firstRows=first_rows).count({"id": 0}) == 2


@pytest.mark.core
def test_size_includes_the_removed_rows(store):
    create(store, schema={"id": int, "text": str}).push_table(pa.table({"id": range(300), "text": ["x" * 1000] * 300}))
    store.topic("t").versions()
    store.delete_rows("t", "id >= 100")
    frame = frame_of(store, startingVersion=2)
    reader = frame.ask("scan").attachment
    size = sum(spark_bytes(rows) for task in reader.partitions() for rows in reader.read(task))
    assert size > 200_000
    assert 0.9 * size <= frame.ask("size").reply["bytes"] <= 2 * size


@pytest.mark.parametrize("count", [12, pytest.param(500, marks=pytest.mark.exhaustive)])
def test_small_corrections_share_tasks(store, count):
    kept_topics.create(store).versions()
    kept_topics.correct(store, count)
    frame = frame_of(store, startingVersion=2)
    tasks = by_task(frame.ask("scan").attachment)
    assert len(tasks) <= 1 + count // 100
    assert [row["id"] for row in itertools.chain(*tasks)] == [kept_topics.ROWS - 1 - n for n in range(count)]
    assert frame.ask("size").reply["bytes"] is None  # too many topics to sample
    assert len(json.dumps(frame.moment)) < 2000


@pytest.mark.parametrize("reader_of", [plain, adapted])
def test_earlier_rows_get_later_columns_and_types(store, reader_of):
    narrow_type = pa.struct([("a", pa.int32())])
    create(store, schema=pa.schema({"id": pa.int32(), "box": narrow_type}), partitions=1)
    store.topic("t").push_many([{"id": 1, "box": {"a": 1}}, {"id": 2, "box": {"a": 2}}])
    store.delete_rows("t", "id = 1")
    wide_columns = pa.schema({"id": pa.int64(), "box": pa.struct([*narrow_type, ("b", pa.int64())])})
    store.alter_topic("t", add_columns={"n": int}, change_columns=wide_columns)
    store.topic("t").push({"id": 1 << 40, "box": {"b": 5}, "n": 3})
    found = list(itertools.chain(*by_task(reader_of(store, startingVersion=0, where="n IS NULL OR box.b = 5"))))
    assert [(row["id"], row["box"], row["n"], row["_change_type"]) for row in found] == [
        (1, {"a": 1, "b": None}, None, "insert"),
        (2, {"a": 2, "b": None}, None, "insert"),
        (1, {"a": 1, "b": None}, None, "delete"),
        (1 << 40, {"a": None, "b": 5}, 3, "insert"),
    ]


def test_assign_selects_partitions_on_the_whole_route(store, corrected):
    options = {"assign": '{"t": [1]}', "startingVersion": 1, "endingVersion": 3}
    assert Counter(as_changes(plain(store, **options))) == Counter(row for row in expected(1, 3) if row[0] % 3 == 1)


@every_reader
def test_replacement_with_fewer_partitions_deletes_the_rows_of_all(store, reader_of):
    create(store)
    append(store, range(6), 1)
    draft = store.draft_topic("t", schema={"id": int, "n": int}, partitions=1)
    draft.push({"id": 9, "n": 2})
    store.swap_topic(draft)
    found = [row[:3] for row in as_changes(reader_of(store, startingVersion=1))]
    assert sorted(found) == sorted([*CHANGES[1], *changes("delete", range(6), 1), (9, 2, "insert")])


@pytest.mark.embedded
def test_read_through_a_broker_crosses_corrections(corrected, broker):
    reader = connector_broker.batch(broker, readChangeFeed=True, startingVersion=2, endingVersion=6)
    assert Counter(as_changes(reader)) == expected(2, 6)


def test_each_of_several_topics_has_its_own_route(store, corrected):
    create(store, "u")
    append(store, [20], 1, "u")
    options = {"subscribe": "t,u", "startingTimestamp": corrected[2], "metadata": "_topic"}
    found = Counter(row["_topic"] for row in itertools.chain(*by_task(plain(store, **options))))
    assert found == {"t": expected(2).total(), "u": 1}


@every_reader
def test_earliest_means_the_current_topic(store, corrected, reader_of):
    assert sorted(row[:3] for row in as_changes(reader_of(store))) == [(9, 6, "insert"), *CHANGES[7]]


@pytest.mark.embedded
def test_vacuumed_topics_are_a_loss_that_names_the_history(store, corrected):
    frame = frame_of(store, startingTimestamp=corrected[3])
    frame.ask("first_use")
    planned_reader = plain(store, startingVersion=3, endingVersion=3)
    planned_tasks = planned_reader.partitions()
    store.vacuum("t", 0)
    reads = [frame.rows, lambda: [list(planned_reader.read(task)) for task in planned_tasks]]
    reads += [lambda of=of: by_task(of(store, startingVersion=2)) for of in (plain, adapted, in_catalog)]
    for read in reads:
        with pytest.raises(jjq.DataLoss, match="history"):
            read()
    for reader_of in (plain, adapted, in_catalog):
        found = as_changes(reader_of(store, startingVersion=2, failOnDataLoss=False))
        assert sorted(row[:3] for row in found) == [(9, 6, "insert"), *CHANGES[7]]


@pytest.mark.embedded
def test_dataframe_reports_rows_that_its_first_use_had(store):
    start = moment().isoformat()
    create(store, partitions=1)
    append(store, range(4), 1)
    old_topic = store.topic("t").pinned()
    store.delete_rows("t", "id = 3")
    frame = frame_of(store, startingTimestamp=start)
    assert len(frame.rows()) == 5
    store.topic_by_id(old_topic.id).pinned().trim(2)
    with pytest.raises(jjq.DataLoss):
        frame.rows()
