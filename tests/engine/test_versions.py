"""Versions and retired topics in maintenance, repairs, backups, migrations and the command line."""

import json

import pytest

import jjq
from jjq import migration, recovery
from jjq.catalog import versions
from jjq.catalog.channels import set_append_only
from jjq.engine.swaps import hidden_topics
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_7, run_cli
from tests.support.kept_topics import keep_earlier_topics
from tests.support.locations import location as location
from tests.support.locations import store as store
from tests.support.tables import pass_history
from tests.support.versions import create, history, ids, ids_after, replace, rows, staged


@pytest.mark.slow
def test_appends_are_forgotten_before_corrections(store):
    topic = create(store, key="id")
    topic.push_many(rows(1, 2))
    store.commit(staged(store, 3))
    store.delete_rows("t", "id = 1")
    with store.context.catalog.driver.write(durable=False) as tx:
        last = versions.find(tx, topic.id, 1)[0]._replace(summary=versions.VersionSummary("append"))
        tx.run_many("add_version", [versions._values(topic.row, last._replace(number=n)) for n in range(4, 1100)])
    store.commit(staged(store, 4))
    assert [version.version for version in topic.versions()] == [*range(1100, 100, -1), 3, 2, 0]
    assert ids(topic, version=2) == [1, 2, 3]
    with pytest.raises(jjq.DataLoss):
        topic.table(version=1)
    store.delete_topic("t")
    assert store.context.catalog.driver.rows("version_origins") == []


def test_only_versions_within_the_history_stay_readable(store):
    topic = create(store, key="id", history="1 day")
    for n in (1, 2):
        store.commit(staged(store, n))
    pass_history(store)
    topic.push_many(rows(3))
    assert [version.readable for version in topic.versions()] == [True, True, False, False]
    assert ids(topic, version=2) == ids(store.restore_topic("t", version=2)) == [1, 2]


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_retired_topics_are_deleted_by_maintenance_later_swaps_or_a_rename(store, monkeypatch):
    keep_earlier_topics(monkeypatch)

    def count_after(swaps):
        for _ in range(swaps):
            replace(store, b"x")
        return len(store.context.catalog.topics())

    assert (count_after(6), len(ids_after(store, 0)), count_after(1)) == (6, 4, 5)
    with monkeypatch.context() as patch:
        patch.setattr(hidden_topics, "GRACE_US", 0)
        assert count_after(1) == 4
    assert count_after(1) == 5
    store.rename_topic("t", "u")
    assert count_after(0) == 4


@pytest.mark.slow
@pytest.mark.parametrize("how", ["repair", "backup"])
def test_lost_numbers_are_never_reused(tmp_path, how):
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        create(store)
        store.commit(staged(store, 1))
        store.maintain()  # copies the catalog
        recovery.backup(store, tmp_path / "backup")
        store.commit(staged(store, 2))
    if how == "repair":
        (path / "catalog.db").unlink()
        recovery.repair(path)
    else:
        recovery.restore_backup(tmp_path / "backup", path := tmp_path / "restored")
    with jjq.open(path, maintenance=False) as store:
        check_numbers_jump(store)


def check_numbers_jump(store):
    before = ids(topic := store.topic("t"))
    store.commit(staged(store, 3))
    assert (ids(topic, version=1), ids(topic, version=topic.versions()[0].version - 1)) == ([1], before)
    with pytest.raises(jjq.DataLoss):
        topic.read(version=2)


@pytest.mark.slow
def test_numbers_jump_after_a_failover(shared):
    create(store := shared.open())
    store.commit(staged(store, 1))
    shared.sql("UPDATE store SET server = 'another'")
    check_numbers_jump(store)


@pytest.mark.slow
def test_versions_cover_an_older_release_and_continue_after_a_migration(tmp_path, database):
    def load(location, n, where):
        with with_earlier_format(location):
            V0_7.python("-c", f"import jjq; jjq.open({str(location)!r}).overwrite_topic('t', {rows(n)}, {where!r})")

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        create(store).push_many(rows(1))
        load(store.path, 2, "day = 2")
        store.revert_topic("t")
    migration.migrate(tmp_path / "store", database.url, data=(tmp_path / "data").as_uri())
    with jjq.open(database.url, maintenance=False) as store:
        store.commit(staged(store, 3))
        load(database.url, 4, None)
        store.commit(staged(store, 5))
        assert history(store.topic("t"))[1:] == [
            ("push", 2, 0, [1, 2]),
            ("revert", 0, 1, [1]),
            ("append", 1, 0, [1, 3]),
            ("unknown", 1, None, [4]),
            ("append", 1, 0, [4, 5]),
        ]


@pytest.mark.slow
def test_commands_list_and_restore_versions(tmp_path):
    def run(*arguments):
        return run_cli(["topic", *arguments, "--store", str(tmp_path)])

    with jjq.open(tmp_path, maintenance=False) as store:
        create(store).push_many(rows(1, 2))
        store.delete_rows("t", "id = 1")
        assert run("versions", "t").stdout.splitlines()[1].split()[2:] == ["delete", "0", "1", "-", "yes"]
        assert [found["version"] for found in json.loads(run("versions", "t", "--limit=2", "--json").stdout)] == [2, 1]
        assert [run("restore", "t", "--yes", *given).code for given in ([], ["--version", "1"])] == [2, 0]
        assert ids(store.topic("t")) == [1, 2]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_altered", [True, False])
def test_version_with_all_rows_in_the_base_is_refused_after_emptying(store, is_altered):
    topic = create(store, key="id", history="1 day")
    topic.push_many(rows(1, 2))
    pass_history(store)
    if is_altered:
        store.alter_topic("t", add_columns={"note": str})
    topic.empty()
    emptied, before = topic.versions(2)
    with pytest.raises(jjq.DataLoss):
        topic.table(version=before.version)
    assert (before.readable, ids(topic, version=emptied.version)) == (False, [])


@pytest.mark.slow
def test_migration_keeps_retired_topics_following_subscribers_and_dead_letter_sources(tmp_path, database):
    def state(store):
        return store.topic("t").versions(), store.context.catalog.driver.rows("letter_sources")

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("jobs").push(b"x")
        with store.channel("jobs", "workers", create=True, max_attempts=1, dead_letter="failed") as channel:
            channel.receive()[0].requeue()
        topic = create(store)
        store.create_subscriber("t", "s")
        topic.set_following("s", True)
        for n in range(5):
            store.overwrite_topic("t", rows(n))
        assert all(before := state(store))
    migration.migrate(tmp_path / "store", database.url, data=(tmp_path / "data").as_uri())
    with jjq.open(database.url, maintenance=False) as store:
        assert state(store) == before
        assert ids(store.overwrite_topic("t", rows(9))) == [9]


@pytest.mark.slow
def test_subscriber_still_follows_replacements_after_a_repair(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = create(store)
        store.create_subscriber("t", "s")
        topic.set_following("s", True)
        store.maintain()  # copies the catalog
    (tmp_path / "catalog.db").unlink()
    recovery.repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        store.overwrite_topic("t", rows(1)).push_many(rows(2))
        assert store.subscriber("s").pop().value["id"] == 2


@pytest.mark.slow
def test_repair_keeps_the_sources_and_restrictions_of_dead_letters(tmp_path):
    def entries(store):
        _, found = store.context.catalog.driver.table("meta")
        return {key: value for key, value in found if "letters " in key or key.startswith("append only ")}

    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("jobs").push(b"x")
        for name in ("first", "second"):
            with store.channel("jobs", name, create=True, max_attempts=1, dead_letter="failed") as channel:
                store.topic("jobs").push(b"x")
                channel.receive()[0].requeue()
        _, channels = store.context.catalog.driver.table("channels")
        with store.context.catalog.driver.write(durable=False) as tx:
            set_append_only(tx, channels[0][0], True)
        assert {key.split()[0] for key in entries(store)} >= {"dead", "letters", "append"}
        before = entries(store)
        store.maintain()  # copies the catalog
    (tmp_path / "catalog.db").unlink()
    recovery.repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        assert entries(store) == before


def test_listing_a_topic_that_is_deleted_meanwhile_raises(tmp_path, monkeypatch):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t")
        monkeypatch.setattr("jjq.engine.past.record_current_version", lambda *_: store.delete_topic("t"))
        with pytest.raises(jjq.TopicDeleted):
            topic.versions()
