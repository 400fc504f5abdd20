"""Drafts and replaced topics in maintenance, cold stores, migrations and the broker's protocols."""

import contextlib
import gc
import json
import random

import pyarrow as pa
import pytest

import jjq
from jjq import migration, recovery
from jjq.engine.swaps import swap
from jjq.server.auth.tokens import TokenFile
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings, tokens_in
from jjq.storage.topic_cache import TopicMetadata
from tests.compat.harness import run_cli
from tests.support.brokers import serving
from tests.support.cold import evict_everything, maintain, values
from tests.support.http import http_serving
from tests.support.kafka import batch, kafka_serving, records_in, until
from tests.support.locations import location as location
from tests.support.locations import store as store
from tests.support.stores import assert_intact
from tests.support.versions import ids_after, replace


@pytest.mark.sampled(1)
def test_maintenance_removes_replaced_topics_and_abandoned_drafts(store):
    old, new, draft = replace(store, b"old"), replace(store, b"new"), store.draft_topic("t")
    draft.push_file(b"object")
    assert ids_after(store, 0.9) == {old.id, new.id, draft.id}
    assert ids_after(store, 1.1) == {new.id, draft.id}
    assert ids_after(store, 7.1) == {new.id}
    assert store.list_objects() == []
    assert_intact(store)


def test_several_topics_are_swapped_together_or_not_at_all(store):
    old = replace(store, b"old")
    drafts = [store.draft_topic(name).row for name in ("t", "u")]
    with pytest.raises(ZeroDivisionError):
        swap.swap(store.context, drafts, also=lambda _: 1 / 0)
    assert [each.id for each in store.topics()] == [old.id]
    swap.swap(store.context, drafts)
    assert [each.id for each in store.topics()] == [each.id for each in drafts]


def test_a_copied_record_keeps_its_large_object(store):
    old = store.create_topic("t")
    old.push_file(b"kept")
    old.push_file(b"dropped")
    draft, rows = store.draft_topic("t"), old.read(0, 1, metadata=["_headers"]).read_all()
    with store.stage() as stage:
        stage.write(draft, rows.select(["value"]), headers=rows["_headers"])
        store.commit(stage.finish())
    new = store.swap_topic(draft)
    maintain(store)
    assert len(store.list_objects()) == 2
    store.erase_replaced("t")
    ids_after(store, 2)
    with store.open_object(next(new.records(new.plan(0, 2, 3)))) as file:
        assert file.read() == b"kept"
    assert len(store.list_objects()) == 1


def test_a_pattern_subscription_sees_only_visible_names(store):
    store.create_topic("t")
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.psubscribe("*")
        draft = store.draft_topic("t")
        draft.push(b"new")
        assert [subscription.get_message(timeout=0) for _ in range(2)] == [None, None]
        store.swap_topic(draft)
        assert subscription.get_message(timeout=30)["data"] == b"new"
        store.rename_topic("t", "u").push(b"renamed")
        messages = iter(lambda: subscription.get_message(timeout=5), None)
        assert next(each["channel"] for each in messages if each["data"] == b"renamed") == b"u"


@pytest.mark.slow
def test_a_restore_from_the_cold_store_keeps_both_topics(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.set_cold_store((tmp_path / "cold").as_uri())
        for value in (b"first", b"second", b"third"):
            replace(store, value)
            evict_everything(store)
        store.rename_topic("t", "u")
        maintain(store)
    recovery.restore((tmp_path / "cold").as_uri(), tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as store:
        assert {each.name: values(each) for each in store.topics()} == {"u": [b"third"]}
        assert values(store.revert_topic("u")) == [b"second"]


@pytest.mark.slow
def test_a_migration_keeps_the_replaced_topic(tmp_path, database):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        replace(store, b"old")
        replace(store, b"new")
        store.create_namespace("sales")
    assert migration.migrate(tmp_path / "store", database.url, data=(tmp_path / "data").as_uri()).topics == 1
    with jjq.open(database.url, maintenance=False) as store:
        assert (values(store.topic("t")), store.namespaces()) == ([b"new"], ["sales"])
        assert values(store.revert_topic("t")) == [b"old"]
        assert_intact(store)


@pytest.mark.slow
def test_hidden_topics_have_the_permissions_of_their_name(tmp_path):
    jjq.open(tmp_path).close()
    tokens = TokenFile(tokens_in(tmp_path))
    own, other = tokens.create("own", admin=("t",))[0], tokens.create("other", admin=("*:t", "*new*"))[0]
    with (
        serving(tmp_path) as broker,
        jjq.connect(broker.flight, token=own) as store,
        jjq.connect(broker.flight, token=other) as stranger,
    ):
        slices = replace(store, b"old").plan(0, 0, 1)
        replace(store, b"new")
        assert next(store.read_slices(slices))["value"].to_pylist() == [b"old"]
        with pytest.raises(jjq.Forbidden):
            next(stranger.read_slices(slices))
        with pytest.raises(jjq.Forbidden):
            stranger.topic(store.draft_topic("t").name)


@pytest.mark.slow
def test_http_clients_follow_the_name(tmp_path):
    with http_serving(tmp_path) as server, jjq.open(tmp_path, maintenance=False) as store:

        def push(name, value):
            server.client.post(f"/api/topics/{name}/records", content=value).raise_for_status()

        with server.stream("/api/stream", params={"topics": "*"}) as events:

            def expect(topic, value):
                records = (json.loads(each.data) for each in iter(events.next, None))
                assert any((each.get("topic"), each.get("value")) == (topic, value) for each in records)

            push("t", "old")
            expect("t", "old")
            replace(store, b"new")
            push("t", "pushed")
            expect("t", "pushed")
            store.rename_topic("t", "u")
            push("u", "renamed")
            expect("u", "renamed")
            push("t", "again")
            expect("t", "again")
        assert [values(each) for each in store.topics()] == [[b"again"], [b"new", b"pushed", b"renamed"]]


@pytest.mark.slow
def test_kafka_clients_see_a_new_topic_after_a_swap_or_revert(tmp_path):
    with kafka_serving(tmp_path) as broker:
        store, wire, epochs = broker.store, broker.wire(), []
        for change, value in (
            (lambda: replace(store, b"FIRST"), b"FIRST"),
            (lambda: replace(store, b"SECOND"), b"SECOND"),
            (lambda: store.revert_topic("t"), b"FIRST"),
        ):
            change()
            epochs.append(wire.epoch("t"))
            start = store.topic("t").resolve("earliest")[0]  # a topic that Kafka's clients read reuses no offset
            until(lambda start=start: wire.fetch("t", start).records)
            assert [record.value for record in records_in(wire.fetch("t", start).records)] == [value]
        assert epochs == sorted(set(epochs))
        assert [each.name for each in wire.call("Metadata", topics=None).topics] == ["t"]
        replace(store, b"THIRD")
        until(lambda: not wire.produce("t", batch([b"produced"])).error_code)
        assert broker.values("t") == [b"THIRD", b"produced"]


@pytest.mark.slow
def test_commands_revert_rename_and_erase(tmp_path):
    def run(*arguments):
        return run_cli(["topic", *arguments, "--store", str(tmp_path)])

    with jjq.open(tmp_path, maintenance=False) as store:
        replace(store, b"old")
        replace(store, b"new").push(b"more")
        assert "kept until" in run("describe", "t").stdout
        assert "--force" in run("revert", "t").stderr
        assert [run("revert", "t", "--force").code, run("rename", "t", "u").code] == [0, 0]
        assert values(store.topic("u")) == [b"old"]
        assert run("erase-replaced", "u", "--yes").code == 0
        assert "replaced" not in store.topic("u").describe()


def test_reports_show_drafts_with_their_uncommitted_files(store):
    old, new = replace(store, b"old"), replace(store, b"new")
    pushed, staged, other = store.draft_topic("t"), store.draft_topic("t"), store.draft_topic("a:t")
    value = random.Random(0).randbytes(100_000)
    pushed.push(value)
    with store.stage() as stage:
        stage.write(staged, pa.table({"value": [value]}))
        stage.finish()
    hidden = store.stats()["hidden"]
    assert [(row["topic"], row["kind"], row["id"], row["bytes"] > len(value)) for row in hidden] == [
        ("t", "replaced", old.id, False),
        ("t", "draft", pushed.id, True),
        ("t", "draft", staged.id, True),
        ("a:t", "draft", other.id, False),
    ]
    assert (store.stats("t")["hidden"], new.describe()["drafts"]) == (hidden[:3], hidden[1:3])


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "call", [["delete_topic"], ["erase_replaced"], ["rename_topic", "u"]], ids=lambda call: call[0]
)
def test_no_draft_outlives_its_topic_or_an_erasure(store, call):
    store.create_topic("t_")
    draft, others = store.draft_topic("t_"), [store.draft_topic(name).id for name in ("a:t_", "T_", "tx")]
    draft.push(b"private")
    getattr(store, call[0])("t_", *call[1:])
    assert [row.id for row in store.context.catalog.topics() if row.name == draft.name] == []
    assert [row["id"] for row in store.stats()["hidden"]] == others
    with pytest.raises(jjq.CommitConflict):
        store.swap_topic(draft)
    store.delete_topic(draft.name)  # as a job does after a conflict


def test_a_rebuild_that_loses_its_drafts_to_an_erasure_can_be_repeated(store):
    store.create_topic("raw").push(b'{"n": 1}')
    store.create_pipe("raw", "t")
    store.run_pipes()
    store.backend.pipes.rebuild("t", {}, False)
    assert store.erase_replaced("t.dead")
    with contextlib.suppress(jjq.JjqError):
        store.run_pipes()
    store.rebuild_pipe("t")
    assert store.topic("t").read().read_all()["n"].to_pylist() == [1]
    assert [row["kind"] for row in store.stats()["hidden"]] == ["replaced"]


def test_commands_show_and_delete_drafts(tmp_path):
    def run(*arguments):
        result = run_cli([*arguments, "--store", str(tmp_path)])
        assert result.code == 0, result.stderr
        return result.stdout

    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t")
        draft, orphan = store.draft_topic("t"), store.draft_topic("never")
    assert draft.name in run("topic", "describe", "t")
    assert orphan.name in run("stats")
    run("topic", "delete", draft.name, "--yes")
    run("topic", "erase-replaced", "never", "--yes")
    assert json.loads(run("stats", "--json"))["hidden"] == []


def test_a_follower_gets_no_record_from_after_a_rename(store):
    topic = store.create_topic("t")
    with contextlib.closing(store.backend.follow(topic, {0: (0, 0)}, None, False)) as batches:
        for _ in range(3):
            topic.push(b"public")
            assert [record.value for record in next(batches)] == [b"public"]
        store.rename_topic("t", "u").push(b"private")
        with pytest.raises(jjq.TopicDeleted):
            next(batches)


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_a_broker_releases_topics_that_another_process_has_overwritten(location, store, monkeypatch):
    monkeypatch.setattr("jjq.storage.topic_cache._SPARE_TOPICS", 0)
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 0)
    broker, ids = Broker(ServerSettings(store=location, flight_port=0, http=False)), []
    with contextlib.ExitStack() as stack:
        stack.callback(broker.stop)
        client = stack.enter_context(jjq.connect(broker.start().flight))
        for _ in range(20):
            ids.append(replace(store, b"a").id)
            client.topic("t").push(b"b")
            assert values(client.topic("t")) == [b"a", b"b"]
            if len(ids) == 12:
                earlier_ids = set(ids[:-2])
        gc.collect()
        # Handles, readers and partition logs all refer to their topic's metadata.
        held = {found._topic_id for found in gc.get_objects() if type(found) is TopicMetadata}
        assert (ids[-1] in held, held & earlier_ids) == (True, set())


@pytest.mark.slow
@pytest.mark.parametrize("is_aborted", [False, True])
def test_drafts_that_draw_the_same_id_do_not_disturb_each_other(store, monkeypatch, is_aborted):
    store.create_topic("t", schema={"id": int}).push_many([{"id": n} for n in range(3)])
    store.delete_rows("t", "id = 0")
    first = store.draft_topic("t", mode="correct")
    if is_aborted:
        store.delete_topic(first.name)
    ids, successor_id = [first.id], swap.successor_id
    monkeypatch.setattr(swap, "successor_id", lambda old: ids.pop() if ids else successor_id(old))
    assert store.delete_rows("t", "id = 1") == 1
    maintain(store)
    assert (ids, store.topic("t").read().read_all().to_pylist()) == ([], [{"id": 2}])
    assert_intact(store)
