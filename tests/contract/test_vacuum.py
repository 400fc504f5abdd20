"""`Store.vacuum` erases the rows that were replaced or deleted before its period."""

import time
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq.engine.maintenance import splitting, vacuum, vacuum_readers
from jjq.recovery import repair
from tests.support.job_commits import backdated
from tests.support.tables import files_with, read_log

SCHEMA = {"id": int, "name": str}
FILES = "delta.deletedFileRetentionDuration"


@pytest.fixture(autouse=True)
def _no_wait_for_readers(monkeypatch):
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 0.0)


def create(store, name="t", **settings):
    return store.create_topic(name, **{"schema": SCHEMA, "sync": "none", "compression": None} | settings)


def push(topic, **names):
    """Pushes a row for each argument, such as `ann=1`."""
    topic.push_many([{"id": number, "name": f"<{name}>"} for name, number in names.items()])


def names(rows):
    return sorted(name.strip("<>") for name in pa.table(rows)["name"].to_pylist() if name)


def now():
    time.sleep(0.002)
    moment = datetime.now(UTC)
    time.sleep(0.002)
    return moment


@pytest.fixture
def vacuum_until(store, monkeypatch):
    """A function that vacuums with a period which begins at exactly the given time."""

    def run(moment):
        cutoff = round(moment.timestamp() * 10**6)
        with monkeypatch.context() as patch:
            original = vacuum.Vacuum
            patch.setattr(vacuum, "Vacuum", lambda context, name, _: original(context, name, cutoff))
            store.vacuum("t", 1)

    return run


@pytest.mark.slow
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.always_on("shared")
def test_deleted_row_is_unreadable_and_in_no_file(store, backend, directory, key):
    topic = create(store, key=key, partitions=2)
    push(topic, ann=1, bob=2, cy=3)
    settings = topic.config
    version = topic.versions()[0].version
    before = now()
    store.delete_rows("t", "id = 1")

    store.vacuum("t", 0)

    topic = store.topic("t")
    assert topic.config == settings
    assert names(topic.read(latest_by_key=bool(key))) == ["bob", "cy"]
    assert "ann" not in names(topic.read())
    for look_back in (
        lambda: topic.read(version=version).read_all(),
        lambda: store.restore_topic("t", version=version),
        lambda: store.restore_topic("t", before),
    ):
        with pytest.raises(jjq.DataLoss):
            look_back()
    with pytest.raises(jjq.TopicNotFound):
        store.revert_topic("t")
    if key:
        assert "ann" not in names(topic.change_feed())
    if backend != "shared":
        assert files_with(directory, b"<ann>") == []
    assert store.verify().problems == []


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [False, True])
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
def test_period_begins_within_a_segment(store, backend, directory, vacuum_until, timestamps, is_sealed):
    topic = create(store, key="id", timestamps=timestamps)
    push(topic, ann=1, bob=2)
    push(topic, anna=1)
    cutoff = now()
    within = now()
    version = topic.versions()[0].version
    push(topic, bobby=2)
    if is_sealed:
        store.alter_topic("t", comment="closes the segment")
        store.maintain()

    vacuum_until(cutoff)

    assert names(read_log(topic)) == ["bobby"]
    assert names(topic.table()) == ["anna", "bobby"]
    assert names(topic.table(end=within)) == ["anna", "bob"]
    assert names(topic.table(version=version)) == ["anna", "bob"]
    if backend != "shared":
        assert files_with(directory, b"<ann>") == []
    store.restore_topic("t", version=version)
    assert names(store.topic("t").table()) == ["anna", "bob"]
    assert store.verify().problems == []


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"key": "id"}, {"key": "id", "timestamps": "producer"}])
def test_changes_within_the_period_stay(store, settings):
    topic = create(store, **settings)
    old_times = [datetime(2020, 1, 1, tzinfo=UTC)] * 2 if "timestamps" in settings else None
    topic.push_many([{"id": 1, "name": "ann"}, {"id": 2, "name": "bob"}], timestamps=old_times)
    version = topic.versions()[0].version
    store.delete_rows("t", "id = 1")
    for hours in (0.5, 168, 1e300):
        store.vacuum("t", hours)
    assert names(store.topic("t").read(version=version)) == ["ann", "bob"]


@pytest.mark.slow
def test_only_topics_that_were_replaced_before_the_period_go(store, vacuum_until):
    push(create(store), ann=1, bob=2, cy=3)
    store.delete_rows("t", "id = 1")
    old_draft = store.draft_topic("t")
    cutoff = now()
    store.delete_rows("t", "id = 2")
    new_draft = store.draft_topic("t")

    vacuum_until(cutoff)

    assert [version.readable for version in store.topic("t").versions()][:3] == [True, True, False]
    drafts = [draft["name"] for draft in store.topic("t").describe()["drafts"]]
    assert (old_draft.name in drafts, new_draft.name in drafts) == (False, True)
    assert names(store.revert_topic("t").read()) == ["bob", "cy"]


@pytest.mark.slow
def test_recently_replaced_topic_and_restored_copy_lose_their_old_rows(store, backend, directory, vacuum_until):
    topic = create(store, schema=SCHEMA | {"n": int}, key="id", sequence_by="n")
    topic.push({"id": 1, "name": "<ann>", "n": 1})
    topic.push({"id": 1, "name": "<anna>", "n": 2})
    cutoff = now()
    version = topic.versions()[0].version
    topic.push({"id": 1, "name": "<annie>", "n": 3})
    store.restore_topic("t", version=version)

    vacuum_until(cutoff)

    assert names(store.topic("t").read()) == ["anna"]
    assert names(store.topic("t").table()) == ["anna"]
    if backend != "shared":
        assert files_with(directory, b"<ann>") == []
    assert names(store.revert_topic("t").read()) == ["anna", "annie"]


def test_compacted_topic_keeps_the_latest_value_of_each_key(store):
    topic = store.create_topic("t", cleanup_policy="compact", sync="none")
    topic.push_many([b"ann", b"bob", b"anna", None], keys=["1", "2", "1", "2"])
    store.vacuum("t", 0)
    assert len(read_log(topic)) == 0
    assert topic.read(latest_by_key=True).read_all()["value"].to_pylist() == [b"anna"]


@pytest.mark.slow
def test_compacted_topic_that_was_corrected_within_the_period(store, backend, directory, vacuum_until):
    topic = store.create_topic("t", cleanup_policy="compact", partitions=2, sync="none", compression=None)
    topic.push_many([b"<ann>", b"<bob>", b"<cy>"], keys=["1", "2", "3"])
    topic.delete("1")
    cutoff = now()
    store.delete_rows("t", "_key = '2'")

    vacuum_until(cutoff)

    assert store.topic("t").read(latest_by_key=True).read_all()["value"].to_pylist() == [b"<cy>"]
    if backend != "shared":
        assert files_with(directory, b"<ann>") == []
    rows = store.revert_topic("t").read(latest_by_key=True).read_all()
    assert sorted(rows["value"].to_pylist()) == [b"<bob>", b"<cy>"]


def test_lagging_consumers_are_named_and_nothing_changes(store):
    topic = store.create_topic("t", cleanup_policy="compact", sync="none")
    topic.push_many([b'{"a": 1}', b'{"a": 2}', b'{"a": 3}'], keys=["1", "1", "2"])
    store.draft_topic("t")
    store.create_subscriber("t", "report").close()
    store.create_subscriber("t", "finished", start="latest").close()
    store.channel("t", "work", create=True).close()
    store.reset_group("audit", "earliest", topic="t", create=True)
    store.create_pipe("t", "table", name="decode")
    description = topic.describe()

    with pytest.raises(jjq.TopicInUse) as refusal:
        store.vacuum("t", 0)

    users = ["channel 'work'", "group 'audit'", "pipe 'decode'", "subscriber 'report'"]
    assert refusal.value.details["users"] == users
    assert store.topic("t").describe() == description
    store.vacuum("t", 1)  # a longer period is one remedy, and these are the others
    with store.subscriber("report") as subscriber:
        subscriber.seek("latest")
    store.delete_channel("t", "work")
    store.reset_group("audit", "latest")
    store.delete_pipe("decode")
    store.vacuum("t", 0)
    assert len(read_log(topic)) == 0


@pytest.mark.slow
def test_force_overrides_every_kind_of_consumer(store):
    topic = store.create_topic("t", cleanup_policy="compact", sync="none", retention_waits=True)
    topic.push_many([b'{"a": 1}', b'{"a": 2}', b'{"a": 3}'], keys=["1", "1", "2"])
    store.create_subscriber("t", "report").close()
    store.channel("t", "work", create=True).close()
    store.reset_group("audit", "earliest", topic="t", create=True)
    store.create_pipe("t", "table", name="decode")

    report = store.vacuum("t", 0, force=True)

    assert report.stranded == ["channel 'work'", "group 'audit'", "pipe 'decode'", "subscriber 'report'"]
    assert len(read_log(topic)) == 0


@pytest.mark.parametrize(
    ("settings", "hours"),
    [
        ({}, 168),
        ({"history": "1 day"}, 168),
        ({"history": "30 days"}, 720),
        ({"history": "30 days", "properties": {FILES: "interval 2 days"}}, 48),
        ({"properties": {FILES.lower(): "30 minutes"}}, 0.5),
        ({"properties": {FILES: "interval 0 hours"}}, 0),
    ],
)
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.sampled(4, fast=2, each="key")
def test_default_period_is_that_of_delta_lake(store, key, settings, hours):
    create(store, key=key, **settings)
    assert store.vacuum("t").hours == hours


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("key", ["id", None])
def test_vacuum_without_hours_erases_only_before_the_table_period(store, directory, key):
    with backdated(minutes=180):
        push(create(store, key=key, properties={FILES: "interval 2 hours"}), ann=1, bob=2, cy=3)
        store.delete_rows("t", "id = 1")
    with backdated(minutes=60):
        store.delete_rows("t", "id = 2")
    store.vacuum("t")
    assert files_with(directory, b"<ann>") == []
    assert files_with(directory, b"<bob>") != []


def test_period_that_is_no_interval_is_refused(store):
    create(store, properties={FILES: "interval 1 month"})
    with pytest.raises(jjq.InvalidArgument):
        store.vacuum("t")
    assert store.vacuum("t", 720).hours == 720


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["revive", "discard"])
def test_channel_with_a_dead_letter_is_named(store, remedy):
    topic = create(store, key="id")
    push(topic, ann=1, bob=2)
    topic.delete(2)
    with store.channel("t", "work", create=True) as channel:
        first_delivery, *other_deliveries = channel.receive(3)
        first_delivery.reject()
        channel.ack_many(other_deliveries)

        with pytest.raises(jjq.TopicInUse) as refusal:
            store.vacuum("t", 0)

        assert refusal.value.details["users"] == ["channel 'work'"]
        if remedy == "revive":
            assert channel.revive() == 1
            channel.ack_many(channel.receive())
        else:
            store.empty_topic(channel.dead_letter)
    store.vacuum("t", 0)
    assert len(read_log(topic)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("key", ["id", None])
def test_subscriber_of_a_lagging_stream_is_named(store, key):
    topic = create(store, key=key)
    push(topic, ann=1, bob=2, cy=3)
    store.create_subscriber("t", "stream").close()
    topic.set_following("stream", True)
    store.delete_rows("t", "id = 2")
    with pytest.raises(jjq.TopicInUse) as refusal:
        store.vacuum("t", 0)
    assert refusal.value.details["users"] == ["subscriber 'stream'"]
    with store.subscriber("stream") as subscriber:
        subscriber.seek("latest")
    store.vacuum("t", 0)


def test_log_without_replaced_rows_stays_for_its_consumers(store):
    topic = create(store, key="id")
    push(topic, ann=1, bob=2)
    store.create_subscriber("t", "report").close()
    store.vacuum("t", 0)
    assert names(topic.read()) == ["ann", "bob"]


def test_second_vacuum_erases_a_row_of_the_base(store, backend, directory):
    topic = create(store, key="id")
    push(topic, ann=1, bob=2, cy=3)
    for number in (1, 2):
        topic.delete(number)
        store.vacuum("t", 0)
    assert names(topic.table()) == ["cy"]
    if backend != "shared":
        assert files_with(directory, b"<bob>") == []


def test_files_of_other_topics_keep_their_grace_period(store, directory):
    for name, row in (("t", {"ann": 1}), ("other", {"bob": 1})):
        push(create(store, name), **row)
        store.delete_rows(name, "id = 1")
        store.erase_replaced(name)
    store.vacuum("t", 0)
    assert files_with(directory, b"<ann>") == []
    assert files_with(directory, b"<bob>") != []


@pytest.mark.slow
@pytest.mark.embedded
def test_repeat_finishes_an_interrupted_vacuum(store, directory, vacuum_until, monkeypatch):
    topic = create(store, key="id")
    push(topic, ann=1)
    push(topic, anna=1)
    cutoff = now()
    push(topic, annie=1)
    split = splitting.split

    def split_and_fail(*arguments):
        split(*arguments)
        raise jjq.StoreError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(splitting, "split", split_and_fail)
        with pytest.raises(jjq.StoreError):
            vacuum_until(cutoff)
    assert names(topic.read()) == ["ann", "anna", "annie"]
    vacuum_until(cutoff)
    assert files_with(directory, b"<ann>") == []
    store.close()
    for path in directory.glob("catalog*"):
        path.unlink()
    repair(directory)
    with jjq.open(directory, maintenance=False) as repaired:
        assert names(repaired.topic("t").table(end=2)) == ["anna"]
        assert names(repaired.topic("t").read()) == ["anna", "annie"]


@pytest.mark.parametrize("history", [None, "7 days"])
def test_emptied_table_has_no_earlier_version(store, history):
    push(create(store, history=history), ann=1, bob=2, cy=3)
    version = store.topic("t").versions()[0].version
    for number in (1, 2):
        store.delete_rows("t", f"id = {number}")

    store.empty_topic("t")

    assert store.stats("t")["hidden"] == []
    for look_back in (
        lambda: store.topic("t").read(version=version).read_all(),
        lambda: store.restore_topic("t", version=version),
    ):
        with pytest.raises(jjq.DataLoss):
            look_back()
    with pytest.raises(jjq.TopicNotFound):
        store.revert_topic("t")


def test_bad_arguments_are_refused(store):
    create(store, key="id", ephemeral=True)
    for hours in (-1, "7", True, float("nan"), 0):
        with pytest.raises(jjq.InvalidArgument):
            store.vacuum("t", hours)
    with pytest.raises(jjq.InvalidArgument):
        store.vacuum(create(store, "plain").name, 0, force="yes")
    with pytest.raises(jjq.TopicNotFound):
        store.vacuum("missing", 0)
