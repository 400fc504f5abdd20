"""An export removes the files of Spark's OPTIMIZE, whose paths in the log have unescaped letters beyond ASCII."""

import json
import uuid

import pytest

import jjq
from jjq.loading.delta_files import list_files
from jjq.store.delta.location import DeltaLocation
from tests.support.delta import age, assert_equal, commits, copied, exported, files_with, opened, streamed


def commit(lake, actions):
    path = f"_delta_log/{opened(lake).version() + 1:020}.json"
    DeltaLocation(lake).replace(path, "\n".join(map(json.dumps, actions)).encode())


def optimized_topic(store, lake, key="id"):
    """Export three rows, and replace their file as Spark does."""
    topic = store.create_topic("t", schema={"id": int, "city": str, "text": str}, key=key, sync="none")
    topic.push_many([{"id": number, "city": "Zürich", "text": f"text {number}"} for number in (1, 2, 3)])
    exported(store, lake, partition_by="city")
    location = DeltaLocation(lake)
    (file,) = list_files(opened(lake))
    path = f"city=Zürich/part-00000-{uuid.uuid4()}.c000.snappy.parquet"
    with location.open(file.path) as content:
        location.write(path, content.read_buffer())
    common = {"size": file.size, "partitionValues": {"city": "Zürich"}, "dataChange": False}
    addition = common | {"path": path, "modificationTime": file.modified_ms}
    removal = common | {"path": file.logged_path, "deletionTimestamp": file.modified_ms}
    commit(lake, [{"commitInfo": {"operation": "OPTIMIZE"}}, {"add": addition}, {"remove": removal}])
    return topic


@pytest.mark.slow
@pytest.mark.parametrize("key", ["id", None])
def test_deleted_row_leaves_the_table_and_its_files(store, lake, key):
    optimized_topic(store, lake, key)
    store.delete_rows("t", "id = 2")
    assert exported(store, lake) == ("rewrite", 2)
    assert exported(store, lake, grace_hours=0) == ("none", 0)
    assert files_with(lake, "text 2") == []


@pytest.mark.slow
def test_compaction_repeats_no_row(store, lake, monkeypatch):
    optimized_topic(store, lake, key=None).push({"id": 4, "city": "Zürich"})
    monkeypatch.setattr("jjq.store.delta.maintenance._files_to_merge", lambda files, _: files)
    exported(store, lake)
    assert len(opened(lake).file_uris()) == 1
    assert streamed(lake) == [1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"overwrite": True},
        {"overwrite": True, "partition_by": "city"},
        {"overwrite": True, "partition_by": "city", "metadata": ["_key"]},
    ],
)
def test_copy_with_a_misspelled_removal_is_repaired(store, lake, monkeypatch, options, key):
    optimized_topic(store, lake, key)
    store.delete_rows("t", "id = 2")
    with monkeypatch.context() as patch:  # as in release 0.13.0
        patch.setattr("jjq.store.delta.table.has_foreign_spelling", lambda _: False)
        store.export_delta("t", lake, grace_hours=0)
    for path in lake.glob("_delta_log/*.json"):
        path.write_text(path.read_text().replace("exact_removals", "unknown"))
    assert len(copied(lake)) == 5
    assert exported(store, lake, **options) == ("rewrite", 2)
    assert exported(store, lake) == ("none", 0)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "server",
    [None, pytest.param("minio", marks=pytest.mark.slow), pytest.param("azurite", marks=pytest.mark.exhaustive)],
)
def test_only_one_of_two_competing_runs_commits(store, lake, request, monkeypatch, server):
    if server:
        bucket = request.getfixturevalue(server).new_bucket()
        monkeypatch.setenv("AZURITE_BLOB_STORAGE_URL", f"http://127.0.0.1:{bucket.port}")
        lake = bucket.url
    optimized_topic(store, lake).delete(2)
    rival_runs = []

    def run_rival(*_):
        if not rival_runs:
            rival_runs.append(exported(store, lake))

    assert exported(store, lake, progress=run_rival) == ("none", 0)
    assert rival_runs == [("rewrite", 2)]


@pytest.mark.slow
@pytest.mark.parametrize("feature", ["appendOnly", "rowTracking"])
def test_feature_that_forbids_the_commit_is_refused(store, lake, feature):
    optimized_topic(store, lake)
    opened(lake).alter.set_table_properties({"delta.appendOnly": str(feature == "appendOnly").lower()})
    features = [feature, "domainMetadata"]
    commit(lake, [{"protocol": {"minReaderVersion": 1, "minWriterVersion": 7, "writerFeatures": features}}])
    commits_before = commits(lake)
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", lake, overwrite=True, partition_by="city")
    assert commits(lake) == commits_before


def test_unfinished_commit_of_a_killed_run_is_ignored_and_then_deleted(store, topic, lake):
    version = store.export_delta("t", lake).version
    unfinished = lake / f"_delta_log/{version + 1:020}.json#{uuid.uuid4().int}"
    unfinished.write_text('{"add": ')
    assert_equal(store, lake)
    age(lake, 2)
    exported(store, lake)
    assert not unfinished.exists()
