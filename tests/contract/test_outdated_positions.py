"""A time or version that no longer means what it did gives an error or a warning."""

import contextlib
from datetime import UTC, datetime, timedelta

import pytest

import jjq
from jjq import recovery
from jjq.catalog import renames
from jjq.engine import redaction_state
from jjq.recovery import restore_backup
from jjq.server.kafka.epochs import epoch_of


def create(store, name, ids, **settings):
    """Creates a topic with one version for each row."""
    topic = store.create_topic(name, schema={"id": int}, **settings)
    for number in ids:
        topic.push({"id": number})
        topic.versions(1)
    return topic


def feed(topic, **position):
    return topic.change_feed(**position).read_all()["id"].to_pylist()


@contextlib.contextmanager
def warning(caplog, count):
    caplog.clear()
    yield
    assert len([record for record in caplog.records if record.name == "jjq.topic"]) == count


def free_name(store, name, fate):
    if fate == "deleted":
        store.delete_topic(name)
        return
    store.rename_topic(name, "former")
    if fate == "renamed and deleted":
        store.delete_topic("former")
    elif fate == "renamed and replaced":
        store.swap_topic(store.draft_topic("former", mode="overwrite"))
        store.erase_replaced("former")


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize(
    ("old_rows", "new_rows", "fate"),
    [
        (1, 3, "renamed"),
        (5, 1, "renamed"),
        (1, 3, "deleted"),
        (5, 0, "deleted"),
        (5, 1, "renamed and deleted"),
        (5, 1, "renamed and replaced"),
    ],
)
def test_feed_from_a_version_of_the_names_former_topic_is_refused(store, old_rows, new_rows, fate):
    saved = create(store, "users", range(old_rows), key="id").versions(1)[0].version
    create(store, "next", range(100, 100 + new_rows), key="id")
    free_name(store, "users", fate)
    topic = store.rename_topic("next", "users")
    for number in range(200, 205):
        topic.push({"id": number})
        topic.versions(1)

    with pytest.raises(jjq.DataLoss) as caught:
        feed(topic, starting_version=saved + 1)

    assert feed(topic, starting_version=caught.value.details["earliest_version"]) == list(range(200, 205))
    everything = topic.table()["id"].to_pylist()
    assert feed(topic, starting_version=saved + 1, on_data_loss="skip") == everything
    assert feed(topic, starting_version=0) == everything
    assert topic.change_feed(metadata=["_commit_version"]).read_all()["id"].to_pylist() == everything


@pytest.mark.parametrize(("fate", "by_draft"), [("deleted", False), ("renamed", False), ("deleted", True)])
def test_feed_of_a_recreated_topic_warns_of_versions_that_the_former_had(store, caplog, fate, by_draft):
    saved = create(store, "users", [1, 2]).versions(1)[0].version
    free_name(store, "users", fate)
    if by_draft:
        store.swap_topic(store.draft_topic("users", schema={"id": int}))
    topic = create(store, "users", [11, 12, 13, 14], exist_ok=True)

    assert [version.version for version in topic.versions()] == [4, 3, 2, 1, 0]
    with warning(caplog, 1):
        assert feed(topic, starting_version=saved + 1) == [13, 14]
    with warning(caplog, 0):
        assert feed(topic, starting_version=saved + 2) == [14]
        assert feed(topic, starting_version=0) == [11, 12, 13, 14]


def epoch(topic):
    return epoch_of(topic.created_at, topic.offsets()[0].lineage)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("fate", ["deleted", "renamed"])
@pytest.mark.parametrize("successor", ["created", "drafted", "renamed"])
def test_epochs_of_a_name_grow_even_if_they_are_ahead_of_the_clock(tmp_path, fate, successor):
    with jjq.open(tmp_path, maintenance=False) as store:
        create(store, "users", [1])
    (tmp_path / "catalog.db").unlink()
    recovery.repair(tmp_path)

    with jjq.open(tmp_path, maintenance=False) as store:
        issued = epoch(store.topic("users"))
        free_name(store, "users", fate)
        if successor == "drafted":
            store.swap_topic(store.draft_topic("users", schema={"id": int}))
        elif successor == "renamed":
            create(store, "next", [])
            store.rename_topic("next", "users")
        topic = create(store, "users", [2, 3], exist_ok=True)

        assert epoch(topic) > issued
        assert feed(topic, starting_version=0) == [2, 3]
        assert store.verify().ok


@pytest.mark.embedded
def test_store_forgets_the_oldest_deleted_names(store, monkeypatch):
    monkeypatch.setattr(renames, "_DELETED_CHARACTERS", 50)
    for name in ("first", "second"):
        create(store, name, [1, 2])
        store.delete_topic(name)
    for name, version in (("first", 1), ("second", 3)):
        create(store, "next", [])
        assert store.rename_topic("next", name).versions(1)[0].version == version


@pytest.mark.embedded
@pytest.mark.parametrize("taken", ["users", "away"])
def test_only_the_present_names_past_stops_a_feed(store, taken):
    create(store, taken, range(5))
    store.delete_topic(taken)
    create(store, "next", [1, 2])
    store.rename_topic("next", "users")
    store.rename_topic("users", "away")
    topic = store.rename_topic("away", "users")
    if taken == "users":
        with pytest.raises(jjq.DataLoss):
            feed(topic, starting_version=2)
    else:
        assert feed(topic, starting_version=2) == [2]


def test_feed_passes_a_plain_rename_with_a_warning(store, caplog):
    create(store, "users", [1, 2], key="id")
    store.rename_topic("users", "people")
    topic = store.rename_topic("people", "users")
    with warning(caplog, 1):
        assert feed(topic, starting_version=2) == [2]
    with warning(caplog, 0):
        assert feed(topic, starting_version=topic.versions(1)[0].version + 1) == []


def test_table_before_its_creation_is_refused(store):
    before = datetime.now(UTC)
    topic = create(store, "users", [], key="id")
    while_empty = datetime.now(UTC)
    topic.push({"id": 1})
    for name in ("people", "clients"):
        with pytest.raises(jjq.DataLoss):
            topic.table(end=before)
        assert len(topic.table(end=before, on_data_loss="skip")) == 0
        assert len(topic.table(end=while_empty)) == 0
        topic = store.rename_topic(topic.name, name)


def test_producer_timestamps_may_precede_the_creation(store):
    topic = create(store, "users", [], key="id", timestamps="producer")
    then = datetime(2020, 1, 1, tzinfo=UTC)
    topic.push({"id": 1}, timestamp=then)
    assert len(topic.table(end=then)) == 0
    assert len(topic.table(end=then + timedelta(days=1))) == 1


@pytest.mark.embedded
@pytest.mark.parametrize("source", ["backup", "copy of a backup", "snapshot"])
def test_time_between_a_backup_and_its_restore_is_refused(store, directory, tmp_path, source):
    topic = create(store, "users", [1], key="id")
    before = datetime.now(UTC)
    topic.push({"id": 2})
    backup = tmp_path / "backup"
    recovery.backup(directory, backup)
    between = datetime.now(UTC)
    if source == "copy of a backup":
        restore_backup(backup, tmp_path / "copy")
        backup = tmp_path / "copy"
    elif source == "snapshot":
        backup = directory
    restore_backup(backup, tmp_path / "restored")

    with jjq.open(tmp_path / "restored") as restored:
        topic = restored.topic("users")
        after = datetime.now(UTC)
        topic.push({"id": 3})
        with pytest.raises(jjq.DataLoss):
            topic.table(end=between)
        with pytest.raises(jjq.DataLoss):
            feed(topic, start=between)
        with pytest.raises(jjq.DataLoss):
            feed(topic, end=between)
        with pytest.raises(jjq.DataLoss):
            restored.restore_topic("users", between)
        assert topic.table(end=before)["id"].to_pylist() == [1]
        assert topic.table(end=after)["id"].to_pylist() == [1, 2]
        assert feed(topic, start=before) == [2, 3]
        assert restored.verify().ok


@pytest.mark.embedded
def test_reverted_topic_still_refuses_a_time_that_a_restore_lost(store, directory, tmp_path):
    topic = create(store, "users", [1], key="id")
    before = datetime.now(UTC)
    recovery.backup(directory, tmp_path / "backup")
    topic.push({"id": 2})
    between = datetime.now(UTC)
    restore_backup(tmp_path / "backup", tmp_path / "restored")

    with jjq.open(tmp_path / "restored") as restored:
        restored.swap_topic(restored.draft_topic("users", mode="overwrite"))
        topic = restored.revert_topic("users")
        restored.erase_replaced("users")
        with pytest.raises(jjq.DataLoss):
            topic.table(end=between)
        assert topic.table(end=before)["id"].to_pylist() == [1]


def positions(topic):
    point = jjq.ReadPoint.of(topic)
    starts = [point, jjq.ReadPoint.from_json(point.to_json()), point.ends, datetime.now(UTC)]
    return [{"starting_version": topic.versions(1)[0].version + 1}, *({"start": start} for start in starts)]


@pytest.mark.parametrize("operation", ["redact", "trim"])
def test_feed_warns_only_readers_that_pass_a_removal(store, caplog, monkeypatch, operation):
    monkeypatch.setattr(redaction_state, "RECHECK_S", 0)
    topic = create(store, "visits", [1, 2])
    earlier = positions(topic)
    if operation == "redact":
        store.redact("visits", "id = 1")
    else:
        topic.trim({0: 1})
    topic.push({"id": 3})
    later = positions(topic)
    topic.push({"id": 4})

    for position in earlier:
        with warning(caplog, 1):
            assert feed(topic, **position) == [3, 4]
    for position in later:
        with warning(caplog, 0):
            assert feed(topic, **position) == [4]
    with warning(caplog, 0):
        assert feed(topic)[-3:] == [2, 3, 4]
