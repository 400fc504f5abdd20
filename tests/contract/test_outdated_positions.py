"""A time or version that no longer means what it did gives an error or a warning."""

import contextlib
from datetime import UTC, datetime, timedelta

import pytest

import jjq
from jjq import recovery
from jjq.engine import redaction_state
from jjq.recovery import restore_backup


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


@pytest.mark.parametrize(("old_rows", "new_rows"), [(1, 3), (5, 1)])
def test_feed_from_a_version_of_the_names_former_topic_is_refused(store, old_rows, new_rows):
    saved = create(store, "users", range(old_rows), key="id").versions(1)[0].version
    create(store, "next", range(100, 100 + new_rows), key="id")
    store.rename_topic("users", "former")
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
            restored.restore_topic("users", between)
        assert topic.table(end=before)["id"].to_pylist() == [1]
        assert topic.table(end=after)["id"].to_pylist() == [1, 2]
        assert feed(topic, start=before) == [2, 3]
        assert restored.verify().ok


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
