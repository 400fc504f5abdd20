"""A keyed topic refuses a new retention, and goes on with one that an earlier release accepted."""

import pytest

import jjq
from tests.support.old_settings import allowing_keyed_retention

USERS = {"schema": {"id": int}, "key": "id"}
DAY_US = 86_400_000_000


@pytest.fixture
def users(store):
    with allowing_keyed_retention():
        topic = store.create_topic("users", retention="2 days", **USERS)
    topic.push_many([{"id": 1}, {"id": 2}])
    return topic


@pytest.mark.parametrize(
    "limit", [{"retention": "1 day"}, {"retention_bytes": "1GB"}, {"retention_segments": 9}], ids=str
)
def test_new_retention_is_refused(store, limit):
    with pytest.raises(jjq.InvalidArgument):
        store.create_topic("users", exist_ok=True, **USERS, **limit)
    assert "users" not in store
    before = store.create_topic("users", **USERS).describe()
    with pytest.raises(jjq.InvalidArgument):
        store.alter_topic("users", **limit)
    with pytest.raises(jjq.InvalidArgument):
        store.draft_topic("users", mode="overwrite", **limit)
    with pytest.raises(jjq.InvalidArgument):
        store.draft_topic("users", **USERS, **limit)
    assert store.topic("users").describe() == before


def test_existing_retention_can_be_repeated_and_raised(store, users):
    assert store.create_topic("users", exist_ok=True, retention="2 days", **USERS).id == users.id
    store.alter_topic("users", retention="2 days", comment="People")
    store.swap_topic(store.draft_topic("users", mode="overwrite"))
    store.swap_topic(store.draft_topic("users", retention="2 days", **USERS))
    assert store.alter_topic("users", retention="3 days").config.retention_us == 3 * DAY_US


def test_lower_or_further_limit_is_refused_and_a_history_replaces_the_retention(store, users):
    for limit in ({"retention": "1 day"}, {"retention_bytes": "1GB"}):
        with pytest.raises(jjq.InvalidArgument):
            store.alter_topic("users", **limit)
    assert store.topic("users").config == users.config
    assert store.alter_topic("users", retention=None, history="7 days").config.history_us == 7 * DAY_US


@pytest.mark.parametrize("undo", ["restore", "revert"])
def test_undoing_a_replacement_brings_the_retention_back(store, users, undo):
    version = users.versions(1)[0].version
    store.swap_topic(store.draft_topic("users", **USERS))
    topic = store.restore_topic("users", version=version) if undo == "restore" else store.revert_topic("users")
    assert topic.config.retention_us == 2 * DAY_US
    assert topic.table()["id"].to_pylist() == [1, 2]
