"""A copy's partition and metadata columns, its location, and what other programs and releases may do to it."""

import json
from datetime import UTC, date, datetime

import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jjq
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_12
from tests.support.delta import assert_equal, commits, copied, exported, opened
from tests.support.loading import load

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("kind", "zone"), [("timestamp", UTC), ("timestamp_ntz", None)])
def test_timestamps_are_partitioned_by_their_day(store, lake, kind, zone):
    late = datetime(1969, 12, 31, 23, 59, 59, 999_999, tzinfo=zone)
    early = datetime(1970, 1, 1, tzinfo=zone)
    rows = [{"id": number, "at": at} for number, at in enumerate([late, late, early, None, None])]
    store.create_topic("t", schema={"id": int, "at": kind}).push_many(rows)
    exported(store, lake, partition_by="day(at)")
    store.delete_rows("t", "id IN (0, 4)")
    assert exported(store, lake) == ("rewrite", 2)
    assert copied(lake).sort_by("id")["at_day"].to_pylist() == [date(1969, 12, 31), date(1970, 1, 1), None]
    assert load(lake).column_names == ["id", "at"]
    store.alter_topic("t", add_columns={"at_day": str})
    exported(store, lake)
    assert opened(lake).metadata().partition_columns == ["at_day_"]
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake, partition_by="day(id)", overwrite=True)


@pytest.mark.core
def test_plain_values_are_partitioned_by_the_day_of_their_records(store, lake):
    topic = store.create_topic("t")
    topic.push_many(["a", "b"])
    exported(store, lake, partition_by="day(_timestamp)")
    topic.trim(1)
    assert exported(store, lake) == ("rewrite", 1)
    (row,) = copied(lake).to_pylist()
    assert row["timestamp_day"] == row["_timestamp"].date()


def test_record_keys_are_mentioned_until_they_are_added_or_declined(store, topic, lake, caplog):
    exported(store, lake)
    topic.push({"id": 3}, key="a")
    exported(store, lake, metadata=[])
    assert not caplog.records
    topic.push({"id": 4}, key="b")
    exported(store, lake)
    assert "--metadata key" in caplog.text
    assert exported(store, lake, metadata=["_key", "_headers", "_topic"]) == ("rewrite", 4)
    store.rename_topic("t", "u")
    store.export_delta("u", lake)
    assert_equal(store, lake, "u")
    assert set(copied(lake)["_key"].to_pylist()) == {None, b"a", b"b"}
    assert load(lake).column_names == ["id", "text"]
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("u", lake, metadata=["keys"])


def test_export_continues_once_a_refused_row_is_corrected(store, lake):
    topic = store.create_topic("t", schema={"id": int, "country": str}, key="id")
    exported(store, lake, partition_by="country")
    topic.push({"id": 2, "country": ""})
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake)
    topic.push({"id": 2, "country": "SE"})
    assert exported(store, lake) == ("append", 1)


def test_new_table_inside_a_store_is_refused_and_an_old_one_warns(store, topic, lake, caplog):
    inside = store.path / "lake"
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", inside)
    assert not inside.exists()
    exported(store, lake)
    lake.rename(inside)
    exported(store, inside)
    assert "jjq repair" in caplog.text
    inside.rename(lake)
    assert exported(store, lake) == ("none", 0)


@pytest.mark.parametrize(
    ("container", "outcome"), [("struct", ("append", 1)), ("list", ("append", 1)), ("map", ("rewrite", 3))]
)
def test_new_nested_field_keeps_the_files_unless_it_is_in_a_map(store, lake, container, outcome):
    def rows(ids, **types):
        kind = pa.struct(types)
        value = dict.fromkeys(types, 1)
        kinds = {"struct": pa.struct({"in": kind}), "list": pa.list_(kind), "map": pa.map_(pa.string(), kind)}
        value = [value] if container == "list" else {"in": value}
        return pa.table({"id": ids, "nested": pa.array([value] * len(ids), kinds[container])})

    first_rows = rows([1, 2], x=pa.int32())
    topic = store.create_topic("t", schema=first_rows.schema, key="id")
    topic.push_table(first_rows)
    exported(store, lake)
    opened(lake).alter.set_column_metadata("nested", {"comment": "Details"})
    topic.push_table(rows([3], at=pa.timestamp("us"), x=pa.int32()), merge_schema=True)
    assert exported(store, lake) == outcome
    assert opened(lake).schema().fields[1].metadata == {"comment": "Details"}
    expected = pl.from_arrow(topic.table()).sort("id")["nested"].to_list()
    assert pl.read_delta(str(lake)).sort("id")["nested"].to_list() == expected
    topic.delete(1)
    exported(store, lake)
    topic.push_table(rows([4], x=pa.int64()), merge_schema=True)
    assert exported(store, lake) == ("rewrite", 3)


@pytest.mark.core
def test_files_name_their_calendar_for_spark_3(store, lake):
    row = {"day": date.min, "at": datetime(1, 1, 1, tzinfo=UTC)}
    store.create_topic("t", schema={"day": "date", "at": "timestamp"}).push(row)
    exported(store, lake)
    (path,) = lake.glob("*.parquet")
    assert pq.read_metadata(path).metadata == {b"org.apache.spark.version": b"3.1.0"}
    assert load(lake).to_pylist() == [row]


def test_column_comment_outlasts_appends_and_rewrites(store, topic, lake):
    exported(store, lake)
    opened(lake).alter.set_column_metadata("id", {"comment": "The number"})
    topic.push_table(pa.table({"id": [3], "more": [1]}), merge_schema=True)
    assert exported(store, lake) == ("append", 1)
    exported(store, lake, partition_by="text", overwrite=True)
    assert opened(lake).schema().fields[0].metadata == {"comment": "The number"}


@pytest.mark.parametrize("first_name", ["id", "renamed"])
def test_overwrite_leaves_a_table_with_column_mapping_readable(store, topic, lake, first_name):
    version = store.export_delta("t", lake, partition_by="text").version
    about = next(action["metaData"] for action in commits(lake)[0] if "metaData" in action)
    schema = json.loads(about["schemaString"])
    for number, field in enumerate(schema["fields"], 1):
        field["metadata"] = {"delta.columnMapping.id": number, "delta.columnMapping.physicalName": field["name"]}
    schema["fields"][0]["name"] = first_name
    about["schemaString"] = json.dumps(schema)
    about["configuration"] |= {"delta.columnMapping.mode": "name", "delta.columnMapping.maxColumnId": "4"}
    actions = [{"protocol": {"minReaderVersion": 2, "minWriterVersion": 5}}, {"metaData": about}]
    (lake / f"_delta_log/{version + 1:020}.json").write_text("\n".join(map(json.dumps, actions)))
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake, overwrite=True)
    assert sorted(copied(lake)[first_name].to_pylist()) == [1, 2]
    if first_name == "id":
        assert exported(store, lake, partition_by="text", overwrite=True) == ("rewrite", 2)


@pytest.mark.parametrize("feature", ["appendOnly", "identityColumns"])
def test_feature_that_forbids_an_overwrite_is_not_reported_as_a_conflict(store, topic, lake, feature):
    exported(store, lake)
    opened(lake).alter.set_table_properties({"delta.appendOnly": str(feature == "appendOnly").lower()})
    protocol = {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": [feature]}
    (lake / f"_delta_log/{max(commits(lake)) + 1:020}.json").write_text(json.dumps({"protocol": protocol}))
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake, overwrite=True)
    assert_equal(store, lake)


def test_copy_that_0_12_wrote_is_updated(store, tmp_path):
    copies = [
        (name, str(tmp_path / f"{name}-{column}"), column) for name in ("log", "keyed") for column in (None, "day")
    ]
    program = (
        f"import jjq\nwith jjq.open({str(store.path)!r}) as store:\n"
        f"    for name, lake, column in {copies!r}: store.export_delta(name, lake, partition_by=column)"
    )
    schema = {"id": int, "day": int, "tags": "map<string, list<timestamp>>"}
    log = store.create_topic("log", schema=schema)
    keyed = store.create_topic("keyed", schema=schema, key="id")
    for turn in range(2):
        rows = [{"id": turn + n, "day": turn, "tags": {"a": [datetime(2026, 1, 1, tzinfo=UTC)]}} for n in range(3)]
        log.push_many(rows)
        log.trim(-4)
        keyed.push_many(rows)
        if turn == 0:
            with with_earlier_format(store.path):
                V0_12.python("-c", program)
        for name, lake, _ in copies:
            result = store.export_delta(name, lake, grace_hours=0 if turn == 1 else None)
            assert result.action == ("rewrite" if turn == 1 else "none")
            assert_equal(store, lake, name)
