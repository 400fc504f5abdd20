"""A vacuum names the copies downstream, and their commands erase a person there."""

import shlex

import pyarrow as pa
import pytest
from pyspark.sql.types import StructType

import jjq
from jjq.cli import main
from jjq.engine.maintenance import vacuum_readers
from tests.support import delta, tables
from tests.support.checkpointed_queries import Query
from tests.support.job_commits import commit_query, offsets_in, record_export

pytestmark = pytest.mark.embedded

SETTINGS = {"schema": {"id": int, "name": str}, "sync": "none", "compression": None}


def run_job(store, folder, source, target, **options):
    """Runs a query until it has caught up. It turns the removed rows of a change feed into deletes."""
    source_options = {"subscribe": source, "startingOffsets": "earliest", **options}
    query = Query(store, folder / target, [source_options], topic=target, writerId=target)
    if "readChangeFeed" in options:
        query.transform(to_changes, StructType().add("id", "long").add("name", "string").add("_deleted", "boolean"))
    query.finish()


def to_changes(batch):
    is_removed = [kind in ("delete", "update_preimage") for kind in batch["_change_type"].to_pylist()]
    return batch.select(["id", "name"]).append_column("_deleted", pa.array(is_removed, pa.bool_()))


def run_command(store, command):
    program, *arguments = shlex.split(command)
    assert program == "jjq"
    confirmation = ["--yes"] if arguments[0] == "topic" else []
    words = arguments[: 1 + len(confirmation)]
    return main([*words, *confirmation, "--store", str(store.path), *arguments[len(words) :]])


@pytest.mark.slow
def test_commands_erase_a_person_from_bronze_silver_gold_and_an_export(store, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 0.0)
    folder = tmp_path_factory.mktemp("jobs")
    lake = folder / "the lake"
    store.create_topic("bronze", **SETTINGS).push_many([{"id": 1, "name": "<ann>"}, {"id": 2, "name": "<bob>"}])
    store.create_topic("silver", key="id", **SETTINGS)
    store.create_topic("gold", key="id", **SETTINGS)
    jobs = {
        "silver": lambda: run_job(store, folder, "bronze", "silver", readChangeFeed=True),
        "gold": lambda: run_job(store, folder, "silver", "gold"),
        "log": lambda: run_job(store, folder, "bronze", "log", skipChangeCommits=True),
    }
    store.create_topic("log", **SETTINGS)
    for job in jobs.values():
        job()
    store.export_delta("gold", lake, partition_by="name")
    properties = delta.opened(lake).metadata().configuration
    store.delete_rows("bronze", "name = '<bob>'")
    jobs["silver"]()

    copies = store.vacuum("bronze", 0).copies

    assert [(copy["topic"], copy["kind"]) for copy in copies] == [
        ("log", "query_target"),
        ("silver", "query_target"),
        ("gold", "query_target"),
        ("gold", "delta_export"),
    ]
    assert run_command(store, copies[1]["command"]) == 1  # gold has yet to read the delete
    jobs["gold"]()
    assert run_command(store, copies[0]["delete_command"].replace("CONDITION", "id=2")) == 0
    for copy in copies:
        assert tables.files_with(store.path, b"<bob>") or delta.files_with(lake, "bob")
        assert run_command(store, copy["command"]) == 0
    assert tables.files_with(store.path, b"<bob>") == []
    assert delta.files_with(lake, "bob") == []
    assert delta.copied(lake)["name"].to_pylist() == ["<ann>"]
    assert delta.opened(lake).metadata().configuration == properties
    store.topic("bronze").push({"id": 3, "name": "<cy>"})
    for name, job in jobs.items():
        job()
        assert store.topic(name).to_pandas()["id"].tolist() == [1, 3]


def test_copies_follow_all_their_sources_and_cycles_end(store):
    topics = {name: store.create_topic(name, sync="none") for name in ("raw", "t", "a", "b", "c")}
    for source, target in ["ta", "tc", "cb", "ba", "at", ("raw", "t")]:
        commit_query(store, f"{source}-{target}", [offsets_in(topics[source], 0)], [target])
    store.retire_job("c-b")
    record_export(store, "t", "/lake")
    record_export(store, "raw", "/upstream")

    copies = store.vacuum("t").copies

    assert [copy["command"] for copy in copies] == [
        "jjq export t /lake --format delta",
        "jjq topic vacuum c",
        "jjq topic vacuum b",
        "jjq topic vacuum a",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["keyed", "plain", "compacted"])
def test_export_does_not_block_but_is_outdated_until_its_next_run(store, tmp_path_factory, shape):
    lake = tmp_path_factory.mktemp("lake")
    if shape == "compacted":
        topic = store.create_topic("t", cleanup_policy="compact", **SETTINGS)
        topic.push_many([{"id": 2, "name": "<bob>"}, {"id": 1, "name": "<ann>"}], keys=["k", "k"])
        store.export_delta("t", lake)
    else:
        topic = store.create_topic("t", key="id" if shape == "keyed" else None, **SETTINGS)
        topic.push_many([{"id": 1, "name": "<ann>"}, {"id": 2, "name": "<bob>"}])
        store.export_delta("t", lake)
        store.delete_rows("t", "id = 2")

    (copy,) = store.vacuum("t", 0).copies

    (job,) = store.stats()["jobs"]
    assert (job["outdated"], job["lag"]) == (True, int(shape == "keyed"))
    assert run_command(store, copy["command"]) == 0
    assert delta.files_with(lake, "bob") == []
    store.vacuum("t", 0)
    (job,) = store.stats()["jobs"]
    assert (job["outdated"], job["lag"]) == (False, 0)


@pytest.mark.parametrize("change", ["correction", "overwrite"])
def test_table_of_a_deleted_pipe_stays_a_copy_after_it_is_changed_and_vacuumed(store, change):
    store.create_topic("raw", sync="none").push_many([b'{"id": 1}', b'{"id": 2}', b'{"id": 3}', b'{"id": 4}'])
    store.delete_rows("raw", "_offset = 3")
    store.create_pipe("raw", "-table", name="pipe")
    store.run_pipes()
    store.delete_pipe("pipe")
    for number in (2, 3):
        if change == "correction":
            store.delete_rows("-table", f"id = {number}")
        else:
            store.overwrite_topic("-table", store.topic("-table").read(where=f"id != {number}").read_all())
        store.vacuum("-table", 0)
    store.overwrite_topic("raw", [])

    copy = store.vacuum("raw", 0).copies[0]

    assert (copy["topic"], copy["kind"]) == ("-table", "table")
    for command in (copy["delete_command"].replace("CONDITION", "true"), copy["command"]):
        assert run_command(store, command) == 0
    assert store.topic("-table").count() == 0


def test_negative_vacuum_hours_of_an_export_are_refused(store, tmp_path):
    with pytest.raises(jjq.InvalidArgument):
        store.export_delta("t", tmp_path / "lake", vacuum_hours=-1)
