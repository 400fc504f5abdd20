"""Groups with members, as the Python API, the routes and the command show them, and the expiry of unused ones."""

import json
import struct

import httpx
import pytest

import jjq
from jjq.cli import main
from tests.support.brokers import create_token_secret
from tests.support.kafka import until
from tests.support.kafka_classic_groups import Member


def assignment(*partitions):
    return struct.pack(f">hih1si{len(partitions)}ii", 0, 1, 1, b"t", len(partitions), *partitions, -1)


def leave(member):
    assert member.wire.call("LeaveGroup", 1, group_id="g", member_id=member.id).error_code == 0


@pytest.mark.sampled(1)
def test_group_shows_its_members_and_can_be_changed_once_they_have_left(each_broker):
    store, member = each_broker.store, Member(each_broker)
    store.create_topic("t", partitions=2).push_many([b"a"] * 3, partition=1)
    member.join()
    assert (store.group("g").state, store.group("g").records) == ("rebalancing", 3)
    member.sync(**{member.id: assignment(1)})
    group = store.group("g")
    assert (group.state, [each.member for each in group.partitions]) == ("stable", [None, member.id])
    assert group.members == [jjq.GroupMember(member.id, None, "test", "127.0.0.1", ["t"], {"t": [1]})]
    assert member.commit(0) == 0
    for change in (
        lambda: store.reset_group("g", "latest"),
        lambda: store.delete_group("g"),
        lambda: store.delete_group("g", topic="t"),
    ):
        with pytest.raises(jjq.GroupBusy):
            change()
    leave(member)
    store.topic("t").push(b"a", partition=0)
    store.reset_group("g", "latest")
    assert member.wire.committed("g", "t") == 1
    store.delete_group("g")
    assert (member.wire.committed("g", "t"), Member(each_broker).settle().generation) == (-1, 1)


def test_command_lists_shows_resets_and_deletes(broker, capsys):
    def run(*arguments):
        code = main([*arguments, "--store", broker.store.location])
        return code, capsys.readouterr().out

    broker.store.create_topic("t").push_many([b"a"] * 3)
    name = "a\x1b[2J"
    assert run("group", "reset", name, "-1", "--topic", "t", "--create")[0] == 0
    member = Member(broker).settle()
    assert [(each["name"], each["records"]) for each in json.loads(run("group", "list", "--json")[1])] == [
        (name, 1),
        ("g", 3),
    ]
    assert member.id in run("group", "show", "g")[1]
    assert json.loads(run("topic", "describe", "t", "--json")[1])["groups"] == [name, "g"]
    assert run("group", "delete", "g", "--yes")[0] != 0
    for command in (
        ["group", "list"],
        ["topic", "describe", "t"],
        ["group", "show", name],
        ["group", "delete", name, "--yes"],
    ):
        code, text = run(*command)
        assert (code, "[2J" in text, "\x1b" in text) == (0, True, False)
    assert [each.name for each in broker.store.groups()] == ["g"]


def test_routes_show_and_change_only_the_topics_of_a_token(tmp_path, serve):
    secret = create_token_secret(tmp_path / "store", "reader", read="t")
    broker = serve(http=True, http_port=0)
    for name in ("t", "secret"):
        broker.store.create_topic(name).push(b"a")
        broker.store.reset_group("a/b", 0, topic=name, create=True)
    broker.store.reset_group("hidden", 0, topic="secret", create=True)
    headers = {"authorization": f"Bearer {secret}"}
    with httpx.Client(base_url=f"{broker.http}/api", headers=headers, trust_env=False) as http:
        (listed,) = http.get("/groups").json()["groups"]
        assert (listed["topics"], listed["records"], http.get("/groups/a%2Fb").json()) == (["t"], 1, listed)
        refused = [
            http.get("/groups/hidden"),
            http.delete("/groups/a%2Fb"),
            http.post("/groups/a%2Fb/reset", json={"start": "latest"}),
            http.post("/groups/hidden/reset", json={"start": "latest", "topic": "t"}),
        ]
        assert [(each.status_code, "secret" in each.text) for each in refused] == [(403, False)] * 4
        reset = http.post("/groups/a%2Fb/reset", json={"start": {"0": "latest"}, "topic": "t"}).json()
        assert (reset["topics"], reset["records"]) == (["t"], 0)
        assert http.delete("/groups/a%2Fb?topic=t").status_code == 204
        assert http.get("/groups/missing").json()["code"] == "group_not_found"
    assert [(each.topics, each.records) for each in broker.store.groups()] == [(["secret"], 1)] * 2


@pytest.mark.sampled(1)
def test_unused_groups_expire_unless_they_have_members_or_retention_waits_for_them(location, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.groups.expiry.INTERVAL_S", 0.05)
    first = serve(location)
    first.store.create_topic("t", retention_waits=["awaited"])
    Member(first).settle()
    for name in ("awaited", "unused"):
        first.store.reset_group(name, 0, topic="t", create=True)
    first.store.context.catalog.driver.run("add_group", durable=True, name="of 0.3.0")
    assert first.store.context.catalog.groups.expire(3_600_000_000) == []
    serve(location, group_retention="1 ms")
    until(lambda: [each.name for each in first.store.groups()] == ["awaited", "g"])


def audit_lines(caplog):
    found = [each for each in caplog.records if each.name == "jjq.audit"]
    return [(each.message, {k: v for k, v in each.fields.items() if k != "caller"}) for each in found]


def test_resets_and_deletions_are_audited(broker, caplog):
    caplog.set_level("INFO", "jjq.audit")
    for name in "tu":
        broker.store.create_topic(name).push(b"a")
    wire = broker.wire()
    assert [wire.commit("g", "t", 1), wire.commit("g", "u", 0)] == [0, 0]
    wire.call("OffsetDelete", group_id="g", topics=[{"name": "u", "partitions": [{"partition_index": 0}]}])
    wire.call("DeleteGroups", groups_names=["g", "unknown"])
    assert audit_lines(caplog) == [
        ("group.reset", {"topic": "t", "group": "g", "offsets": {"0": 1}}),
        ("group.reset", {"topic": "u", "group": "g", "offsets": {"0": 0}}),
        ("group.delete", {"topic": "u", "group": "g", "partitions": [0]}),
        ("group.delete", {"topic": "t", "group": "g"}),
    ]


def test_a_consumer_without_membership_does_not_flood_the_audit_log(broker, caplog):
    caplog.set_level("INFO", "jjq.audit")
    broker.store.create_topic("t")
    consumer = broker.wire()
    for offset in range(15):
        consumer.commit("g", "t", offset)
    broker.wire().commit("g", "t", 0)
    assert [fields["offsets"]["0"] for _, fields in audit_lines(caplog)] == [*range(10), 0]
