"""Without a key, `history` says how long replaced topics stay. It never drops a record."""

import time

import pytest

import jjq
from jjq.config import DAY_US, TopicConfig, replaced_topics_us
from tests.support.versions import ids

ROWS = [{"id": 1}, {"id": 2}, {"id": 3}]
FEED = {"delta.enableChangeDataFeed": "true"}
FILES = "delta.deletedFileRetentionDuration"


def create(store, **settings):
    topic = store.create_topic("t", schema={"id": int}, sync="none", **settings)
    topic.push_many(ROWS)
    return topic


def days(topic):
    """Return the days of history for the topic's own records, and for its replaced topics."""
    periods_us = topic.config.history_us, replaced_topics_us(topic.config)
    return tuple(period_us and period_us / DAY_US for period_us in periods_us)


def test_history_is_set_altered_and_removed_beside_a_retention(store):
    assert days(create(store, history="30 days", retention="1 day")) == (None, 30)
    assert days(store.alter_topic("t", comment="bronze")) == (None, 30)
    assert days(store.alter_topic("t", history="2 days")) == (None, 2)
    topic = store.alter_topic("t", history=None)
    assert (days(topic), topic.config.retention_us) == ((None, None), DAY_US)


def test_history_drops_no_record_and_brings_no_snapshot(store):
    topic = store.create_topic("t", history="1 ms", segment_rows=1, sync="none")
    for value in (b"a", b"b", None, b"c"):
        topic.push(value, key=b"same")
    time.sleep(0.005)
    assert store.maintain().errors == []
    assert (topic.offsets()[0].start, topic.count()) == (0, 4)
    assert not store.topic("t").row.has_snapshots
    assert topic.config.roll_age_us == DAY_US


def test_settings_create_an_equal_topic(store):
    config = create(store, history="30 days", retention="1 day").config
    assert store.create_topic("copy", **config.to_settings()).config == config


def test_existing_topic_must_have_the_requested_history(store):
    topic = create(store, history="30 days")
    assert store.create_topic("t", history="30d", exist_ok=True).id == topic.id
    for history in ("7 days", None):
        with pytest.raises(jjq.InvalidArgument):
            store.create_topic("t", history=history, exist_ok=True)


@pytest.mark.parametrize(
    "settings",
    [{"history": 30}, {"history": "1 day", "ephemeral": True}, {"replaced_history_us": 5}],
    ids=str,
)
def test_invalid_history_is_refused(store, settings):
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("t", **settings)


@pytest.mark.parametrize(
    ("settings", "expected_days"),
    [
        ({}, None),
        ({"properties": FEED}, 7),
        ({"properties": {"DELTA.ENABLECHANGEDATAFEED": "TRUE"}}, 7),
        ({"properties": {"delta.enableChangeDataFeed": "false"}}, None),
        ({"properties": FEED, "history": "2 days"}, 2),
        ({"properties": FEED, "key": "id"}, None),
        ({"properties": FEED, "cleanup_policy": "compact"}, 7),
        ({"properties": FEED, "cleanup_policy": "compact", "history": "2 days"}, None),
        ({"key": "id", "history": "2 days"}, None),
        ({"properties": {FILES: "interval 2 weeks"}}, 14),
        ({"properties": {FILES: "interval 1 hours"}}, 1),
        ({"properties": {FILES: "interval 0 hours"}}, None),
        ({"properties": {FILES: "a month"}}, None),
        ({"properties": FEED | {FILES: "30 days"}}, 30),
        ({"properties": FEED | {FILES: "interval 1 hours"}}, 7),
        ({"properties": {"delta.logRetentionDuration": "interval 30 days"}}, None),
    ],
    ids=str,
)
def test_period_of_replaced_topics(settings, expected_days):
    assert replaced_topics_us(TopicConfig().changed(settings)) == (expected_days and expected_days * DAY_US)


def test_history_survives_corrections_restores_and_reverts(store):
    version = create(store, history="30 days").versions(1)[0].version
    store.delete_rows("t", "id = 1")
    assert days(store.topic("t")) == (None, 30)
    store.overwrite_topic("t", [{"id": 9}])
    assert days(store.topic("t")) == (None, 30)
    assert days(store.revert_topic("t")) == (None, 30)
    store.alter_topic("t", history="40 days")
    topic = store.restore_topic("t", version=version)
    assert (days(topic), topic.read().read_all().to_pylist()) == ((None, 40), ROWS)


@pytest.mark.parametrize(
    ("earlier_settings", "change", "expected_days"),
    [
        ({}, {"history": "30 days"}, 30),
        ({"history": "2 days"}, {"history": "30 days"}, 30),
        ({"history": "30 days"}, {"history": None}, 30),
        ({}, {"properties": FEED}, 7),
        ({"properties": FEED}, {"history": "2 days"}, 7),
    ],
    ids=str,
)
def test_revert_keeps_the_longer_history(store, caplog, earlier_settings, change, expected_days):
    create(store, **earlier_settings)
    store.delete_rows("t", "id = 1")
    store.alter_topic("t", **change)
    assert days(store.revert_topic("t")) == (None, expected_days)
    assert caplog.records == []


@pytest.mark.parametrize("undo", ["restore", "revert"])
@pytest.mark.parametrize(("history", "expected_days"), [(None, 2), ("1 day", 2), ("30 days", 30)])
def test_undoing_a_replacement_keeps_the_longer_history(store, caplog, undo, history, expected_days):
    version = create(store, history="2 days").versions(1)[0].version
    store.swap_topic(store.draft_topic("t", schema={"id": int}, history=history))
    topic = store.restore_topic("t", version=version) if undo == "restore" else store.revert_topic("t")
    assert (days(topic), caplog.records) == ((None, expected_days), [])


def correct_often(store):
    """Leaves five replaced topics, and returns the IDs of the rows by version."""
    ids_by_version = {}
    for number in range(10, 15):
        topic = store.topic("t")
        ids_by_version[topic.versions(1)[0].version] = ids(topic)
        store.overwrite_topic("t", [{"id": number}])
    return ids_by_version


def read_versions(store, versions):
    topic = store.topic("t")
    return {version: topic.read(version=version).read_all()["id"].to_pylist() for version in versions}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "definition", "expected_days"),
    [
        ({"history": "30 days"}, {}, (None, 30)),
        ({"history": "30 days"}, {"key": "id"}, (30, 30)),
        ({"history": "30 days"}, {"cleanup_policy": "compact"}, (None, 30)),
        ({"properties": FEED}, {}, (None, 7)),
        ({"properties": FEED}, {"key": "id"}, (None, 7)),
        ({"properties": FEED}, {"cleanup_policy": "compact"}, (None, 7)),
    ],
    ids=str,
)
def test_replacement_without_a_history_keeps_the_past(store, settings, definition, expected_days):
    create(store, **settings)
    ids_by_version = correct_often(store)
    assert days(store.swap_topic(store.draft_topic("t", schema={"id": int}, **definition))) == expected_days
    assert days(store.alter_topic("t", comment="nightly")) == expected_days
    assert store.maintain(grace_us=0).errors == []
    assert read_versions(store, ids_by_version) == ids_by_version
    assert days(store.alter_topic("t", history=None)) == (None, None)


@pytest.mark.parametrize(
    ("settings", "definition", "expected_days"),
    [
        ({"key": "id"}, {"key": "id"}, (7, None)),
        ({"key": "id"}, {"key": "id", "history": "2 days"}, (2, None)),
        ({"key": "id"}, {}, (None, None)),
        ({"key": "id"}, {"cleanup_policy": "compact"}, (7, None)),
        ({"cleanup_policy": "compact"}, {"cleanup_policy": "compact"}, (7, None)),
    ],
    ids=str,
)
def test_keyed_or_compacted_replacement_keeps_such_a_history(store, settings, definition, expected_days):
    create(store, history="7 days", **settings)
    assert days(store.swap_topic(store.draft_topic("t", schema={"id": int}, **definition))) == expected_days


def test_rows_that_are_deleted_after_a_keyed_replacement_expire(store):
    create(store, key="id", history="1 ms")
    draft = store.draft_topic("t", schema={"id": int}, key="id")
    draft.push_many(ROWS)
    topic = store.swap_topic(draft)
    topic.delete(1)
    time.sleep(0.005)
    assert store.maintain().errors == []
    assert topic.read().read_all()["id"].to_pylist() == [2, 3]


@pytest.mark.parametrize(("named_by", "expected_days"), [("alter", 7), ("replacement", None)])
def test_revert_ends_only_a_keyed_history_that_the_replacement_brought(store, named_by, expected_days):
    create(store, key="id")
    history = "7 days" if named_by == "replacement" else None
    store.swap_topic(store.draft_topic("t", schema={"id": int}, key="id", history=history))
    store.alter_topic("t", history="7 days")
    assert days(store.revert_topic("t")) == (expected_days, None)


@pytest.mark.parametrize(("key", "expected_days"), [(None, (None, 2)), ("id", (2, 2))], ids=str)
def test_replacement_can_name_a_shorter_history(store, key, expected_days):
    create(store, history="30 days")
    assert days(store.swap_topic(store.draft_topic("t", schema={"id": int}, key=key, history="2d"))) == expected_days


def test_restore_of_a_keyed_version_keeps_the_period_apart_from_its_history(store):
    version = create(store, key="id", history="2 days").versions(1)[0].version
    store.swap_topic(store.draft_topic("t", schema={"id": int}, history="30 days"))
    assert days(store.restore_topic("t", version=version)) == (2, 30)
    assert days(store.alter_topic("t", comment="restored")) == (2, 30)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["alter", "replace"])
def test_raised_history_reinstates_retired_topics(store, how):
    create(store, history="30 days")
    ids_by_version = correct_often(store)
    store.alter_topic("t", history="1 ms")
    time.sleep(0.002)
    store.maintain()
    assert store.stats()["retired"][0]["count"] == 5
    if how == "alter":
        store.alter_topic("t", history="30 days")
        assert not store.stats().get("retired")
    else:
        store.swap_topic(store.draft_topic("t", schema={"id": int}, history="30 days"))
    assert store.maintain(grace_us=0).errors == []
    assert read_versions(store, ids_by_version) == ids_by_version


def test_history_covers_replaced_rows_and_topics_after_a_key_is_added(store):
    create(store, history="30 days")
    assert days(store.alter_topic("t", key="id")) == (30, 30)
    assert days(store.alter_topic("t", history="40 days")) == (40, 40)
    store.maintain()
    assert store.topic("t").table().to_pylist() == ROWS
    assert days(store.revert_topic("t")) == (None, 40)


@pytest.mark.parametrize(
    ("old_policy", "new_policy", "expected_days"), [("delete", "compact", (2, 2)), ("compact", "delete", (None, 2))]
)
def test_other_cleanup_policy_needs_the_history_again(store, old_policy, new_policy, expected_days):
    config = create(store, cleanup_policy=old_policy, history="2 days").config
    with pytest.raises(jjq.InvalidArgument):
        store.alter_topic("t", cleanup_policy=new_policy)
    assert store.topic("t").config == config
    assert days(store.alter_topic("t", cleanup_policy=new_policy, history="2 days")) == expected_days
    assert days(store.alter_topic("t", cleanup_policy=old_policy, history=None)) == (None, None)


@pytest.mark.parametrize(
    ("old_properties", "new_properties", "expected_days"),
    [
        ({FILES: "interval 30 days"}, {FILES: "interval 2 days"}, 2),
        (FEED, {"delta.enableChangeDataFeed": "false"}, None),
        ({FILES: "interval 30 days"}, FEED, 30),
    ],
    ids=["shorter", "disabled", "left out"],
)
def test_replacement_follows_the_delta_properties_that_it_sets_again(
    store, old_properties, new_properties, expected_days
):
    create(store, properties=old_properties)
    store.swap_topic(store.draft_topic("t", schema={"id": int}, properties=new_properties))
    assert days(store.topic("t")) == (None, expected_days)
