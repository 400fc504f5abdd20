"""A restored store keeps awaited records, and stays closed to clients if the original had tokens."""

import pytest

import jjq
from jjq import recovery
from jjq.directory import layout
from jjq.model import GroupOffset
from jjq.server.auth.guard import Guard
from jjq.server.settings import ServerSettings
from tests.support.brokers import create_token_secret
from tests.support.cold import history, maintain, numbered, values


@pytest.fixture
def url(tmp_path):
    return tmp_path / "bucket"


def as_written_by_0_2_0(url):
    for path in url.glob("*/topics/*.json"):
        body = layout.read_json(path)
        del body["has_tokens"], body["awaited"]
        layout.write_json(path, body)


@pytest.mark.slow
@pytest.mark.parametrize("waits", [True, ["billing", "work", "absent"]])
def test_awaited_consumers_are_recreated_and_each_holds_retention(store, url, tmp_path, waits):
    topic = history(store, retention_segments=2)
    maintain(store)
    store.alter_topic("t", retention_waits=waits)
    store.create_subscriber("t", "billing", start="earliest")
    store.channel("t", "work", create=True, start="earliest", max_attempts=2).close()
    history(store, "other", 1)
    store.create_subscriber("other", "not-awaited")
    store.alter_topic(topic.name, retention="1 us")
    assert maintain(store).waiting
    assert len(recovery.restore(url, tmp_path / "new", adopt=True).consumers) == 2
    with jjq.open(tmp_path / "new") as restored:
        assert maintain(restored).expired == 0
        assert [each.name for each in restored.subscribers()] == ["billing"]
        with restored.subscriber("billing") as billing:
            assert [each.value for each in billing.poll(100)] == numbered(10, 30)
            billing.commit()
        assert maintain(restored).expired == 0
        with restored.channel("t", "work", max_attempts=2) as work:
            for delivery in work.receive(100):
                delivery.ack()
        if waits is not True:
            assert maintain(restored).expired == 0
            restored.alter_topic("t", retention_waits=["billing", "work"])
        assert maintain(restored).expired == 2


@pytest.mark.slow
def test_name_of_a_deleted_consumer_stays_released(store, url, tmp_path):
    history(store, retention_waits=["billing", "absent"])
    store.create_subscriber("t", "billing").close()
    maintain(store)
    store.delete_subscriber("billing")
    maintain(store)
    assert recovery.restore(url, tmp_path / "new", adopt=True).consumers == []
    with jjq.open(tmp_path / "new") as restored:
        assert [(reader["name"], reader["state"]) for reader in restored.stats()["readers"]] == [("absent", "missing")]


def test_awaited_kafka_group_is_recreated_at_the_oldest_record(store, url, tmp_path):
    topic = history(store, retention_waits=["billing"])
    store.context.catalog.groups.commit("billing", None, [GroupOffset(topic.id, "t", 0, 5, 0, b"")])
    store.alter_topic("t", retention="1 us")
    assert maintain(store).waiting
    assert len(recovery.restore(url, tmp_path / "new", adopt=True).consumers) == 1
    with jjq.open(tmp_path / "new") as restored:
        assert (maintain(restored).expired, restored.subscribers()) == (0, [])
        assert [(each["name"], each["records"]) for each in restored.stats()["groups"]] == [("billing", 30)]


@pytest.mark.parametrize("waits", [True, ["billing"], ["_work"]])
@pytest.mark.slow
def test_archive_without_a_list_of_consumers_gets_stand_ins(store, url, tmp_path, waits):
    for name in "ab":
        history(store, name, retention_waits=waits)
        store.channel(name, "billing" if waits is True else waits[0], create=True, start="earliest").close()
        store.alter_topic(name, retention="1 us")
    maintain(store)
    as_written_by_0_2_0(url)
    assert len(recovery.restore(url, tmp_path / "new", adopt=True).consumers) == 2
    with jjq.open(tmp_path / "new") as restored:
        maintain(restored)
        assert [values(each) for each in restored.topics()] == [numbered(0, 30)] * 2


@pytest.mark.parametrize("original", ["open", "tokens", "unknown"])
@pytest.mark.slow
def test_restored_store_admits_nobody_unless_the_original_was_open(store, topic, url, tmp_path, original):
    old = create_token_secret(store.path, "old", read="t") if original == "tokens" else None
    maintain(store)
    if original == "unknown":
        as_written_by_0_2_0(url)
    report = recovery.restore(url, tmp_path / "new")
    guard = Guard(ServerSettings(store=tmp_path / "new"))
    assert report.needs_tokens == guard.needs_tokens == (original != "open")
    if original != "open":
        with pytest.raises(jjq.Unauthorized):
            guard.caller(old)
        assert guard.caller(create_token_secret(tmp_path / "new", "new", read="t")).name == "new"


@pytest.mark.slow
def test_data_of_a_shared_store_is_never_adopted(database, url, tmp_path):
    with jjq.open(database.url, data=url, maintenance=False) as shared:
        shared.create_topic("files").push_file(b"large")
        for location in (url, *url.iterdir()):
            with pytest.raises(jjq.InvalidArgument):
                recovery.restore(location, tmp_path / "new", adopt=True)
        assert not (tmp_path / "new").exists()
        with jjq.open(tmp_path / "store") as store:
            store.set_cold_store(url)
            history(store)
            maintain(store)
        assert [each.end for each in recovery.restore(url, tmp_path / "new", adopt=True).partitions] == [30]
        assert shared.cold_status()["warning"] is None
