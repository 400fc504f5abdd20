"""A redaction leaves other records, keys and jobs intact, and reports what it cannot erase."""

import pyarrow as pa
import pytest

import jjq
from jjq.api.redaction import run_steps
from jjq.base.clock import now_us
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.redaction.tables import TableRedaction
from tests.support.redaction import (
    files_with,
    records,
    short_recheck,  # noqa: F401
)

EMAIL = "ann@example.org"


def copies(store, name, where):
    return run_steps(store.backend.redact(name, where, None, False), None).copies


CHANGES = {
    "redact": lambda store, number: store.redact("t", f"n = {number}"),
    "alter": lambda store, number: store.alter_topic("t", comment=str(number)),
    "rename": lambda store, _: (store.rename_topic("t", "u"), store.rename_topic("u", "t")),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_segments_that_are_closed_early_count_only_once_they_add_up(store, change):
    store.create_topic("t", schema={"n": int}, retention_segments=2, segment_rows=3, sync="none")
    starts = []
    for number in range(7):
        store.topic("t").push({"n": number})
        assert store.maintain().errors == []
        starts.append(store.topic("t").offsets()[0].start)
        CHANGES[change](store, number)
    assert starts == [0, 0, 0, 0, 0, 0, 3]


@pytest.mark.slow
@pytest.mark.parametrize("columns", [None, ["email", "_key"]])
def test_reads_by_key_skip_erased_keys_but_not_later_keyless_records(store, columns):
    topic = store.create_topic("t", schema={"n": int, "email": str})
    topic.push_many([{"n": n, "email": EMAIL} for n in range(4)], keys=["a", "b", "a", "c"])
    for key in "ca":
        store.redact("t", f"_key = '{key}'", columns=columns)
    assert (topic.get("a"), topic.get("b")["n"], topic.table()["n"].to_pylist()) == (None, 1, [1])
    topic.push({"n": 4})
    with pytest.raises(jjq.InvalidArgument):
        topic.table()


def test_an_older_value_that_becomes_current_is_reported_even_after_an_interruption(store, monkeypatch):
    topic = store.create_topic("t")
    topic.push_many(["old", EMAIL, EMAIL, "new", EMAIL], keys=["a", "a", "b", "b", "c"])
    with monkeypatch.context() as patch:
        patch.setattr(TableRedaction, "_finish", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            store.redact("t", "contains(value, '@')")
    older = {"topic": "t", "kind": "older_values", "records": 1, "positions": [[0, 0]]}
    assert copies(store, "t", "contains(value, '@')") == [older]
    assert copies(store, "t", "_key = 'a'") == []
    assert topic.table()["value"].to_pylist() == [b"new"]


@pytest.mark.slow
def test_an_unread_delete_is_reported(store):
    raw = store.create_topic("raw")
    raw.push_many([b'{"id": 1}', b'{"id": 2}'], keys=["1", "2"])
    store.create_pipe("raw", "people", key="id")
    store.run_pipes()
    raw.delete("1")
    table = {"topic": "people", "kind": "table"}
    assert copies(store, "raw", "_key = '2'") == [table]
    assert copies(store, "raw", "_key = '1'") == [table, table | {"kind": "unread_changes", "records": 1}]
    assert store.delete_rows("people", "id = 1") == 1


@pytest.mark.slow
def test_jobs_keep_their_delay_and_origin_without_their_other_headers(store):
    topic = store.create_topic("t", schema={"n": int, "email": str})
    with store.channel("t", "c", create=True, max_attempts=1) as channel:
        topic.push({"n": 1, "email": EMAIL}, headers={"to": EMAIL})
        channel.receive(timeout=10)[0].requeue(reason=EMAIL)
        channel.receive()
        topic.push({"n": 2, "email": EMAIL}, headers={"to": EMAIL, "jjq-dead-topic": EMAIL}, delay=86_400)
        for name, count in (channel.dead_letter, 1), ("t", 2):
            assert [store.redact(name, "true", columns=["email", "_headers"]) for _ in range(2)] == [count, 0]
            assert EMAIL not in str(records(store, name))
        assert channel.revive() == 1
        assert [message.record.value for message in channel.receive(5, timeout=10)] == [{"n": 1, "email": None}]
        assert not channel.receive()


@pytest.mark.slow
def test_dead_letters_of_a_deleted_channel_are_erased_and_those_of_a_pipe_are_named(store):
    store.create_topic("raw").push(EMAIL)
    store.create_topic("failed")
    with store.channel("raw", "c", create=True, max_attempts=1, dead_letter="failed") as channel:
        channel.receive(timeout=10)[0].requeue()
        channel.receive()
    store.create_pipe("raw", "people", name="p", dead_letter="rejected")
    store.run_pipes()
    store.delete_channel("raw", "c")
    store.delete_pipe("p")
    store.rename_topic("raw", "events")
    assert [copy["topic"] for copy in copies(store, "events", "true")] == ["rejected"]
    assert [row["value"] for row in records(store, "failed")] == [None]


def test_a_field_of_a_struct_is_erased_from_every_file(tmp_path):
    rows = [{"c": {"id": 1, "to": {"email": EMAIL}}}, {"c": None}, {"c": {"id": 2, "to": {"email": "b"}}}]
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.create_topic("t", schema=pa.schema({"c": pa.struct({"id": pa.int64()})}))
        topic.push({"c": {"id": 1}})
        topic.push_table(pa.Table.from_pylist(rows), merge_schema=True)
        assert [store.redact("t", "_offset < 3", columns=["c.to.email"]) for _ in range(2)] == [1, 0]
        erased = [{"c": {"id": 1, "to": to}} for to in (None, {"email": None})]
        assert topic.read().read_all().to_pylist() == erased + rows[1:]
        store.maintain(grace_us=0)
    assert files_with(EMAIL, tmp_path) == []


def test_the_spare_catalog_loses_the_value_at_which_a_pipe_stopped(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("raw").push(f'{{"phone": "{EMAIL}"}}')
        store.create_pipe("raw", "people", schema={"phone": int}, on_error="stop")
        assert EMAIL in store.run_pipes()[0].problem
        store.maintain()
        store.redact("raw", "true")
        store.maintain(grace_us=0)
    assert files_with(EMAIL, tmp_path) == []


@pytest.mark.slow
def test_a_delete_and_a_history_erase_a_key_of_a_compacted_topic_with_a_pipe(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        raw = store.create_topic("raw", cleanup_policy="compact")
        raw.push_many([f'{{"id": 1, "email": "{EMAIL}"}}', '{"id": 2}'], keys=["1", "2"])
        store.create_pipe("raw", "people", key="id")
        raw.delete("1")
        store.run_pipes()
        for name in ("raw", "people"):
            store.alter_topic(name, history="1 day")
        with Maintenance(store.context, now=now_us() + 5 * DAY_US, grace_us=0) as work:
            work.run()
        assert store.topic("people").table()["id"].to_pylist() == [2]
    assert files_with(EMAIL, tmp_path) == []
