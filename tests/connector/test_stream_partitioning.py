"""A stream's partitionBy reaches its table, and its commits record that. There is no JVM."""

import json
import re
from datetime import date, timedelta

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

from jjq import InvalidArgument
from jjq.plans.partition_values import PartitionColumn
from jjq.server.auth.tokens import TokenFile
from pyspark_jjq.adapter import real_time
from pyspark_jjq.stream_partitioning import STREAM_COLUMNS_OPTION
from pyspark_jjq.write.partition_columns import PARTITIONED_BY
from pyspark_jjq.write.stream_targets import find_stream_partitioning
from tests.support.connector_broker import broker
from tests.support.resumed_jobs import SCHEMA, job
from tests.support.writers import micro_batch, save, sink

__all__ = ["broker", "job"]

ROWS = pa.record_batch({"id": [1, 2], "day": [1, 2], "tags": [["a"], []], "id,day": [0, 0]})


def partition_by(*columns):
    """Return the option that the wrapped stream writer adds."""
    return {STREAM_COLUMNS_OPTION: json.dumps(columns)}


def is_unknown(store, name="t"):
    return find_stream_partitioning(store, store.topic(name)).is_unknown


def properties(store):
    return dict(store.topic("t").config.properties)


def row_count(store):
    return len(store.topic("t").read().read_all())


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("name", ["DAY", "`day`"])
def test_backfill_replaces_one_day_of_a_partitioned_stream(store, exists, name, caplog):
    if exists:
        store.create_topic("t", schema=ROWS.schema)
    micro_batch(sink(store, **partition_by(name)), [ROWS])
    save(sink(store), pa.record_batch({"id": [9], "day": [2]}), overwrite=True, is_dynamic=True, source="elsewhere")
    assert sorted(store.topic("t").read().read_all()["id"].to_pylist()) == [1, 9]
    assert not caplog.records


@pytest.mark.embedded
@pytest.mark.parametrize(
    ("column", "declared"), [("missing", ""), ("tags", ""), ("id,day", ""), ("", ""), ("day", "id"), ("day", "day,id")]
)
def test_stream_whose_columns_cannot_be_declared_runs_with_one_warning(store, column, declared, caplog):
    store.create_topic("t", schema=ROWS.schema, properties={PARTITIONED_BY: declared})
    for batch_id in range(2):
        micro_batch(sink(store, **partition_by(column)), [ROWS], batch_id)
    assert row_count(store) == 4
    assert len(caplog.records) == 1
    assert properties(store).get(PARTITIONED_BY, "") == declared
    assert is_unknown(store) == (column != "day")


@pytest.mark.embedded
@pytest.mark.parametrize("topic", ["t", None])
def test_stream_of_plain_records_ignores_its_partition_by(store, topic, caplog):
    micro_batch(sink(store, topic=topic, **partition_by("topic")), [pa.record_batch({"topic": ["t"], "value": ["a"]})])
    assert row_count(store) == 1
    assert len(caplog.records) == 1


@pytest.mark.embedded
def test_option_overrides_partition_by(store):
    micro_batch(sink(store, partitionedBy="id", **partition_by("day")), [ROWS])
    assert properties(store) == {PARTITIONED_BY: "id"}


@pytest.mark.embedded
@pytest.mark.parametrize("columns", [[], ["day"]], ids=["plain", "partitioned"])
def test_stream_needs_only_the_right_to_write(store, request, columns, caplog):
    topic = store.create_topic("t", schema=ROWS.schema)
    token, _ = TokenFile(store.path / "tokens.json").create("writer", write=("t",))
    address = {"broker": request.getfixturevalue("broker")["broker"]}
    for batch_id in range(2):
        micro_batch(sink(address, token=token, **partition_by(*columns)), [ROWS], batch_id)
    assert [version.operation for version in topic.versions()] == ["append", "append", "create"]
    assert caplog.text.count(PARTITIONED_BY) == len(columns)
    assert bool(caplog.records) == bool(columns)
    assert find_stream_partitioning(store, topic) == ([PartitionColumn(name) for name in columns], False)


def region_rows(*rows):
    return pa.record_batch(list(zip(*rows, strict=True)), names=["id", "day", "region"])


def ids(store):
    return sorted(store.topic("t").read().read_all()["id"].to_pylist())


def backfill(store, rows, **options):
    save(sink(store, **options), rows, overwrite=True, is_dynamic=True, source="elsewhere")


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize("remedy", ["option", "property"])
def test_backfill_is_refused_until_it_has_the_columns_of_a_changed_stream(store, remedy, is_reset):
    micro_batch(sink(store, **partition_by("day")), [region_rows((1, 1, "east"), (2, 1, "west"))])
    micro_batch(sink(store, **partition_by("day", "Region")), [region_rows((3, 2, "east"))], 1)
    if is_reset:
        store.reset_writer("spark:query")
    with pytest.raises(InvalidArgument) as raised:
        backfill(store, region_rows((4, 1, "east")))
    assert ids(store) == [1, 2, 3]

    options = {}
    if remedy == "option":
        options["partitionedBy"] = re.search(r'"partitionedBy", "(.*?)"', raised.value.message)[1]
    else:
        text = re.search(rf"\.t SET TBLPROPERTIES \('{PARTITIONED_BY}' '(.*?)'", raised.value.message)[1]
        store.alter_topic("t", properties={PARTITIONED_BY: text})
    backfill(store, region_rows((4, 1, "east")), **options)
    assert ids(store) == [2, 3, 4]


@pytest.mark.slow
@pytest.mark.embedded
def test_backfill_is_refused_if_the_stream_may_not_declare_its_columns(store, request):
    rows = region_rows((1, 1, "east"), (2, 2, "east"))
    store.create_topic("t", schema=rows.schema)
    token, _ = TokenFile(store.path / "tokens.json").create("writer", write=("t",))
    admin_token, _ = TokenFile(store.path / "tokens.json").create("admin", read=("t",), write=("t",), admin=("t",))
    address = {"broker": request.getfixturevalue("broker")["broker"]}
    micro_batch(sink(address, token=token, **partition_by("day")), [rows])
    for location in (store, {**address, "token": admin_token}):
        with pytest.raises(InvalidArgument):
            backfill(location, region_rows((3, 2, "east")))
    backfill(store, region_rows((3, 2, "east")), partitionedBy="day")
    assert ids(store) == [1, 3]
    save(sink(store), region_rows((4, 2, "east")), overwrite=True, is_dynamic=False, source="elsewhere")
    assert ids(store) == [4]


def test_backfill_ignores_the_columns_that_a_restarted_stream_has_given_up(store):
    micro_batch(sink(store, **partition_by("day", "region")), [region_rows((1, 1, "east"), (2, 1, "west"))])
    store.alter_topic("t", properties={PARTITIONED_BY: "day"})
    micro_batch(sink(store, **partition_by("day")), [region_rows((3, 2, "east"))], 1)
    backfill(store, region_rows((4, 1, "east")))
    assert ids(store) == [3, 4]


def test_declared_period_covers_the_column_of_a_stream(store):
    def dated_rows(number, *days):
        return pa.record_batch({"id": [number] * len(days), "day": [date(2026, 1, 1) + timedelta(day) for day in days]})

    store.create_topic("t", schema=dated_rows(0, 0).schema, properties={PARTITIONED_BY: "months(day)"})
    micro_batch(sink(store, **partition_by("day")), [dated_rows(1, 0, 1, 40)])
    backfill(store, dated_rows(2, 2))
    assert ids(store) == [1, 2]


@pytest.mark.slow
def test_batch_write_may_name_some_of_the_tables_columns(store, caplog):
    rows = region_rows((1, 1, "east"), (2, 2, "east"), (3, 2, "west"))
    micro_batch(sink(store, **partition_by("day", "region")), [rows])
    backfill(store, region_rows((4, 2, "north")), partitionedBy="day")
    save(sink(store, partitionedBy="day"), region_rows((5, 2, "east")))
    assert ids(store) == [1, 4, 5]
    save(sink(store, partitionedBy="day"), rows, overwrite=True, is_dynamic=False, source="elsewhere")
    assert ids(store) == [1, 2, 3]
    assert properties(store) == {PARTITIONED_BY: "day,region"}
    assert not caplog.records
    with pytest.raises(InvalidArgument):
        backfill(store, rows, partitionedBy="day,id")


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize("restart", ["same checkpoint", "new checkpoint", "new writerId", "reset"])
def test_partitioning_is_unknown_until_the_stream_restarts_registered(job, restart):
    job.name(None)
    job.copy(1)
    if restart == "new checkpoint":
        job.lose_checkpoint()
    if restart == "new writerId":
        job.sink["writerId"] = "job"
    if restart == "reset":
        job.store.reset_writer(job.store.writers()[0].id)
    assert is_unknown(job.store, "out")
    job.sink |= partition_by()
    job.copy(2)
    assert not is_unknown(job.store, "out")


def test_registered_stream_of_another_source_leaves_the_partitioning_unknown(job):
    job.copy(1)
    job.store.create_topic("other", schema=SCHEMA)
    job.source["topic"] = "other"
    job.name("other")
    job.lose_checkpoint()
    job.sink |= partition_by()
    job.copy(2)
    assert is_unknown(job.store, "out")


def test_known_partitioning_outlasts_a_reset(store):
    micro_batch(sink(store, **partition_by()), [ROWS])
    assert store.reset_writer("spark:query")
    assert not is_unknown(store)


@pytest.mark.parametrize("is_reset", [False, True])
def test_replacing_the_table_ends_unknown_partitioning_until_the_stream_commits_again(store, is_reset):
    micro_batch(sink(store), [ROWS])
    if is_reset:
        store.reset_writer("spark:query")
    save(sink(store), ROWS, overwrite=True)
    assert is_unknown(store)
    store.swap_topic(store.draft_topic("t", schema=ROWS.schema))
    assert not is_unknown(store)
    micro_batch(sink(store), [ROWS], 1)
    assert is_unknown(store)


@pytest.mark.parametrize("undo", ["restore", "revert"])
def test_undoing_the_replacement_makes_the_partitioning_unknown_again(store, undo):
    micro_batch(sink(store), [ROWS])
    [version] = store.topic("t").versions(1)
    store.swap_topic(store.draft_topic("t", schema=ROWS.schema))
    if undo == "restore":
        store.restore_topic("t", version=version.version)
    else:
        store.revert_topic("t")
    assert is_unknown(store)
    store.swap_topic(store.draft_topic("t", schema=ROWS.schema))
    assert not is_unknown(store)


@pytest.mark.embedded
def test_real_time_stream_marks_its_table_only_while_its_partitioning_is_unknown(store):
    def start(**options):
        schema = from_arrow_schema(ROWS.schema).jsonValue()
        real_time.create_sink(
            {"format": True, "options": dict(sink(store, **options).options), "schema": schema, "batch": 0}
        )

    start(**partition_by())
    assert properties(store) == {}
    start()
    assert is_unknown(store)
    start(**partition_by())
    assert properties(store) == {}
    start(**partition_by("day"))
    assert properties(store) == {PARTITIONED_BY: "day"}
