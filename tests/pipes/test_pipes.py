"""Pipes move each record of a source to the target or to the dead letters, once."""

import json
import random
import threading

import pyarrow as pa
import pytest

import jjq
from jjq.catalog.history import HistoryCatalog
from jjq.catalog.pipes import PipeCatalog
from jjq.engine.pipes.runner import PipeRunner
from jjq.engine.write import staging
from jjq.migration import migrate
from jjq.recovery import repair
from tests.crash.losing import lose_catalog
from tests.support.cluster import wait_until
from tests.support.pipes import TIME, column, headers, progress, push, records, source_of
from tests.support.registry import record, serialized


def test_rows_keep_their_metadata_and_name_their_source(store, through_broker):
    source = source_of(store, partitions=2)
    push(source, {"id": 1}, key=b"k", timestamp=TIME, headers={"trace": b"t"}, partition=1)
    created = store.create_pipe("orders", "table")
    assert (created.name, created.dead_letter, created.on_error) == ("table", "table.dead", "dead_letter")
    assert progress(store) == ("running", 0, 1, 0)
    [row] = records(store, "table")
    assert (row.pop("_timestamp").timestamp() * 1e6, headers(row)) == (TIME, {"trace": b"t"})
    origin = {"_source_topic": "orders", "_source_partition": 1, "_source_offset": 0}
    assert row == {"id": 1, **origin, "_partition": 1, "_key": b"k", "_headers": row["_headers"]}
    assert store.pipe("table").positions == {0: 0, 1: 1}
    assert [each.name for each in store.topics()] == ["orders", "table"]


def test_columns_are_added_and_widened_and_new_partitions_are_read(store):
    source = source_of(store, {"id": 1, "total": 10})
    store.create_pipe("orders", "table")
    store.run_pipes()
    store.alter_topic("orders", partitions=2)
    push(store.topic("orders"), {"id": 2, "total": 10.5, "note": "a"}, partition=1)
    push(source, {"id": 3})
    assert store.pipe("table").lag == 2
    assert progress(store) == ("running", 0, 3, 0)
    rows = store.topic("table").read(columns=["id", "total", "note"]).read_all().sort_by("id").to_pylist()
    assert [tuple(each.values()) for each in rows] == [(1, 10, None), (2, 10.5, "a"), (3, None, None)]


def test_dead_letters_and_their_retry(store, through_broker):
    store.create_topic("table", schema={"id": int, "at": "timestamp"}, max_record_bytes=1000)
    source = source_of(store, {"id": 1}, b"junk", {"id": 2, "text": "x" * 2000})
    push(source, {"id": 3, "at": TIME // 1000}, key=b"k", timestamp=TIME, headers={"trace": b"t"})
    push(source, {"id": 4})
    store.create_pipe("orders", "table")
    assert (progress(store), column(store)) == (("running", 0, 2, 3), [1, 4])
    letters = records(store, "table.dead")
    assert [(each["value"][:9], headers(each)["jjq-dead-offset"]) for each in letters] == [
        (b"junk", b"1"),
        (b'{"id": 2,', b"2"),
        (b'{"id": 3,', b"3"),
    ]
    last = headers(letters[2])
    assert (letters[2]["_key"], last["trace"], last["jjq-dead-topic"]) == (b"k", b"t", b"orders")
    assert b"epoch unit" in last["jjq-dead-reason"]

    assert store.create_pipe("table.dead", "table", epoch_unit="ms").name == "table-2"
    assert progress(store, "table-2") == ("running", 0, 1, 2)
    row = records(store, "table")[-1]
    assert (row["id"], row["at"], row["_source_topic"], row["_source_offset"]) == (3, row["_timestamp"], "orders", 3)
    assert headers(row) == {"trace": b"t"}
    assert [headers(each)["jjq-dead-offset"] for each in records(store, "table-2.dead")] == [b"1", b"2"]
    with pytest.raises(jjq.InvalidArgument):
        store.create_pipe("table-2.dead", "other", dead_letter="orders")


@pytest.mark.slow
def test_inferred_double_rounds_only_for_a_pipe_that_declares_it(store, through_broker):
    source = source_of(store, {"x": 1.5})
    store.create_pipe("orders", "table")
    store.run_pipes()
    push(source, b'{"x": 1.123456789012345678}', {"x": 0.1 + 0.2, "later": [{"y": 0.5}]})
    store.run_pipes()
    push(source, b'{"later": [{"y": 1.123456789012345678}]}')
    assert (progress(store), column(store, "x")) == (("running", 0, 2, 2), [1.5, 0.1 + 0.2])
    store.create_pipe("table.dead", "table", schema={"x": float})
    assert (progress(store, "table-2"), column(store, "x")[-1]) == (("running", 0, 1, 1), 1.1234567890123457)
    push(source, b'{"x": 1.123456789012345678}')
    assert progress(store) == ("running", 0, 2, 3)


def test_dead_letter_keeps_its_large_object(store):
    source = source_of(store, b"junk")
    source.push_file(b"large")
    store.create_pipe("orders", "table")
    assert progress(store) == ("running", 0, 0, 2)
    store.delete_topic("orders")
    store.maintain(grace_us=0)
    with store.open_object(headers(records(store, "table.dead")[1])["jjq-object"]) as file:
        assert file.read() == b"large"


@pytest.mark.slow
def test_keyed_target_equals_a_model(store):
    source, model, chance = source_of(store, partitions=3), {}, random.Random(1)
    store.create_pipe("orders", "table", key="id", partitions=4)
    for step in range(120):
        key = chance.randrange(20)
        value = None if step == 0 or chance.random() < 0.3 else {"id": key, "step": step}
        model[key] = value and step
        push(source, value, key=b"%d" % key, partition=key % 3)
        if step % 40 == 0:
            store.run_pipes()
    assert progress(store)[:2] == ("running", 0)
    table = store.topic("table")
    assert (table.key, table.partitions) == (("id",), 4)
    assert dict(zip(column(store), column(store, "step"), strict=True)) == {k: v for k, v in model.items() if v}


@pytest.mark.slow
def test_keyed_pipe_stops_until_its_record_is_skipped(store, through_broker):
    source_of(store, {"id": 1}, {"no": "key"}, {"id": 2, "later": 1}, b"junk", {"id": 3})
    store.create_pipe("orders", "table", key="id")
    assert (progress(store), column(store)) == (("stopped", 4, 1, 0), [1])
    assert "offset 1" in store.pipe("table").problem
    assert "later" not in store.topic("table").schema.names
    store.resume_pipe("table")
    assert progress(store) == ("stopped", 4, 1, 0)
    store.resume_pipe("table", skip=True)
    assert (progress(store), column(store)) == (("stopped", 2, 2, 1), [1, 2])
    store.resume_pipe("table", skip=True)
    assert (progress(store), column(store)) == (("running", 0, 3, 2), [1, 2, 3])
    assert column(store, "value", "table.dead") == [b'{"no": "key"}', b"junk"]


def test_sequence_orders_changes_and_deletes(store):
    source = source_of(store, {"id": 1, "v": 5}, {"id": 1, "v": 3}, {"id": 2, "v": 5}, {"id": 3})
    store.create_pipe("orders", "table", key="id", sequence_by="v", on_error="dead_letter")
    assert (progress(store), column(store, "v")) == (("running", 0, 3, 1), [5, 5])
    changes = [(1, None), (1, 4), (2, 7), (2, None), (2, 6), (3, None), (3, 1), (4, 1), (4, None), (4, 2)]
    for key, version in changes:
        push(source, version and {"id": key, "v": version}, key=b"%d" % key)
    store.run_pipes()
    assert dict(zip(column(store), column(store, "v"), strict=True)) == {3: 1, 4: 2}


@pytest.mark.slow
@pytest.mark.parametrize("sequence_by", [None, "v"])
def test_key_that_moves_between_partitions_keeps_its_last_change(store, sequence_by):
    source = source_of(store, partitions=2)
    changes = [(1, 1, 1), (1, 2, 1), (1, 3, 1), (1, 3, None), (0, 1, 2), (0, 2, None), (0, 3, 2), (0, 4, 1)]
    for step, (partition, key, v) in enumerate(changes):
        push(source, v and {"id": key, "v": v}, key=b"%d" % key, partition=partition, timestamp=TIME + step)
    push(source, {"id": 4, "v": 2}, timestamp=TIME - 1)  # a slow clock does not reorder a partition
    store.create_pipe("orders", "table", key="id", sequence_by=sequence_by)
    store.run_pipes()
    assert dict(zip(column(store), column(store, "v"), strict=True)) == {1: 2, 3: 2, 4: 2}


@pytest.mark.parametrize(("values", "last"), [(("9", "10"), 10), (("010", "009"), "010")])
def test_sequence_numbers_in_text_are_ordered_as_numbers(store, values, last):
    source_of(store, *({"id": 1, "v": each} for each in values))
    store.create_pipe("orders", "table", key="id", sequence_by="v")
    assert (progress(store), column(store, "v")) == (("running", 0, 2, 0), [last])


def test_delete_with_a_sequence_is_ordered_like_a_row(store):
    deletes = [{"id": 1, "v": 4, "_deleted": True}, {"id": 2, "v": 6, "_deleted": True}]
    source_of(store, {"id": 1, "v": 5}, *deletes, {"id": 2, "v": 5})
    store.create_pipe("orders", "table", key="id", sequence_by="v")
    assert (progress(store)[0], column(store)) == ("running", [1])


def test_pause_start_and_delete(store, through_broker):
    source = source_of(store, {"id": 1}, {"id": 2})
    store.create_pipe("orders", "table", start={0: 1}, schema={"id": "int16"})
    store.run_pipes()
    store.pause_pipe("table")
    push(source, {"id": 3})
    assert progress(store) == ("paused", 1, 1, 0)
    assert store.stats("table")["pipes"] == [store.pipe("table").to_dict()]
    store.resume_pipe("table")
    assert (progress(store), column(store)) == (("running", 0, 2, 0), [2, 3])
    assert store.topic("table").schema.field("id").type == pa.int16()
    store.delete_pipe("table")
    assert (store.pipes(), column(store)) == ([], [2, 3])
    for call in (store.pipe, store.pause_pipe, store.delete_pipe, lambda name: store.run_pipes([name])):
        with pytest.raises(jjq.PipeNotFound):
            call("table")


def test_invalid_pipes_are_refused(store, through_broker):
    source_of(store)
    store.create_topic("plain")
    store.create_topic("rows", schema={"id": int})
    first = store.create_pipe("orders", "table", key="id")
    assert store.create_pipe("orders", "table", key=["id"], exist_ok=True).created_at == first.created_at
    for error, source, target, settings in [
        (jjq.PipeExists, "orders", "table", {"key": "id"}),
        (jjq.PipeExists, "orders", "table", {"key": "other", "exist_ok": True}),
        (jjq.TopicNotFound, "missing", "new", {}),
        (jjq.SchemaMismatch, "rows", "new", {}),
        (jjq.SchemaMismatch, "orders", "plain", {}),
        (jjq.SchemaMismatch, "orders", "new", {"dead_letter": "rows"}),
        (jjq.SchemaMismatch, "orders", "new", {"key": "x", "schema": {"x": float}}),
        (jjq.InvalidArgument, "orders", "rows", {"key": "id"}),
        (jjq.InvalidArgument, "orders", "orders", {}),
        *[
            (jjq.InvalidArgument, "orders", "new", each)
            for each in [
                *({"format": "avro"}, {"format": "xml"}, {"registry": "file:///etc"}, {"timezone": "Mars"}),
                *({"sequence_by": "v"}, {"max_columns": 0}, {"keys": "id"}, {"partitions": 0}, {"start": 5}),
            ]
        ],
    ]:
        with pytest.raises(error):
            store.create_pipe(source, target, **settings)
    assert [each.name for each in store.pipes()] == ["table"]


def test_retention_waits_for_a_pipe(store):
    source = source_of(store, *({"id": n} for n in range(6)), segment_rows=2, retention="1 us")
    store.create_pipe("orders", "table")
    assert "pipe table" in store.maintain().waiting[0]
    assert source.offsets()[0].start == 0
    store.run_pipes()
    store.maintain()
    assert (source.offsets()[0].start > 0, column(store)) == (True, list(range(6)))


def test_retention_that_has_begun_waits_for_a_new_pipe(store, monkeypatch):
    source_of(store, *({"id": n} for n in range(6)), segment_rows=2, retention="1 us")
    expire = HistoryCatalog.expire

    def late(*arguments):
        store.create_pipe("orders", "table")
        return expire(*arguments)

    monkeypatch.setattr(HistoryCatalog, "expire", late)
    store.maintain()
    assert progress(store) == ("running", 0, 6, 0)


def test_new_pipe_starts_after_what_retention_has_just_removed(store, monkeypatch):
    source = source_of(store, *({"id": n} for n in range(6)), segment_rows=2, retention_segments=1)
    add = PipeCatalog.add

    def late(*arguments):
        store.maintain()
        return add(*arguments)

    monkeypatch.setattr(PipeCatalog, "add", late)
    store.create_pipe("orders", "table")
    push(source, {"id": 6})
    assert (start := source.offsets()[0].start) > 0
    assert (progress(store)[:2], column(store)) == (("running", 0), list(range(start, 7)))


def test_source_and_target_with_a_history(store):
    source = source_of(store, cleanup_policy="compact", history="1 us")
    for key, version in [(1, 1), (2, 1), (3, 1), (1, 2), (2, None)]:
        push(source, version and {"id": key, "v": version}, key=b"%d" % key)
    wait_until(lambda: store.maintain() and source.offsets()[0].start == 5)
    store.create_pipe("orders", "table", key="id", history="30 days")
    push(source, None, key=b"3")
    push(source, {"id": 4, "v": 1}, key=b"4")
    store.maintain()
    assert source.offsets()[0].start == 5
    assert progress(store)[:2] == ("running", 0)
    assert (column(store), column(store, "v")) == ([1, 4], [2, 1])
    assert store.topic("table").config.history_us == 30 * 86_400 * 10**6
    assert store.create_pipe("orders", "table", name="again", history="30d").key == ("id",)


def test_rebuilt_catalog_stops_a_pipe_and_keeps_its_position(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        source = source_of(store, {"id": 1})
        store.create_pipe("orders", "table")
        store.run_pipes()
        store.maintain()
        push(source, {"id": 2})
    lose_catalog(tmp_path / "store")
    repair(tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        assert progress(store) == ("stopped", 1, 1, 0)
        store.resume_pipe("table")
        assert (progress(store), column(store)) == (("running", 0, 2, 0), [1, 2])


@pytest.mark.slow
def test_migration_keeps_pipes(tmp_path, database, bucket):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        source = source_of(store, {"id": 1})
        store.create_pipe("orders", "table")
        store.run_pipes()
        push(source, {"id": 2})
    migrate(tmp_path / "store", database.url, data=bucket.url)
    with jjq.open(database.url, maintenance=False) as store:
        assert (progress(store), column(store)) == (("running", 0, 2, 0), [1, 2])


def test_loss_in_the_source_stops_a_pipe(store):
    source = source_of(store, {"id": 1}, partitions=2)
    push(source, {"id": 2}, partition=1)
    store.create_pipe("orders", "table")
    source.empty()
    push(source, {"id": 3})
    assert progress(store) == ("stopped", 3, 0, 0)
    store.resume_pipe("table", skip=True)
    assert (progress(store), column(store)) == (("running", 0, 1, 0), [3])


@pytest.mark.parametrize("deleted", ["orders", "table"])
def test_deleted_topic_stops_a_pipe(store, deleted):
    source = source_of(store, {"id": 1})
    store.create_pipe("orders", "table")
    store.run_pipes()
    push(source, {"id": 2})
    store.delete_topic(deleted)
    store.create_topic(deleted, schema={"id": int} if deleted == "table" else None)
    assert progress(store)[::2] == ("stopped", 1)
    assert deleted in store.pipe("table").problem


def test_source_deleted_under_a_running_pipe_gives_the_usual_problem(store):
    source_of(store)
    store.create_pipe("orders", "first")
    runner = PipeRunner(store.context, lambda *_: True)
    runner._refresh()
    store.create_pipe("orders", "second")
    store.delete_topic("orders")
    runner._run_round(list(runner._active_pipes.values()), 0)
    runner._refresh()
    assert {(each.state, each.problem) for each in store.pipes()} == {("stopped", store.pipe("second").problem)}


def test_idle_pipe_stops_when_its_source_is_deleted_but_still_cached(store, monkeypatch):
    source = source_of(store, {"id": 1})
    store.create_pipe("orders", "table")
    runner = PipeRunner(store.context, lambda *_: True)
    runner.catch_up()
    cached_row = store.context.topic_row(source.id)
    store.delete_topic("orders")
    monkeypatch.setattr(store.context, "topic_row", lambda _: cached_row)  # as in a process that did not delete it
    runner._refresh()
    assert [pipe.state for pipe in PipeCatalog(store.context.catalog.driver).all()] == ["stopped"]


def test_pipe_is_shown_as_stopped_as_soon_as_its_source_is_deleted(store, through_broker):
    source_of(store, {"id": 1})
    store.create_pipe("orders", "table")
    store.run_pipes()
    store.delete_topic("orders")
    source_of(store, {"id": 2})
    assert store.pipe("table").state == "stopped"
    assert [pipe.state for pipe in store.run_pipes()] == ["stopped"]


@pytest.mark.slow
@pytest.mark.parametrize("rival", ["run_pipes", "pause_pipe", "delete_pipe"])
def test_overtaken_commit_writes_nothing(store, monkeypatch, rival):
    source = source_of(store, {"id": 1})
    store.create_pipe("orders", "table")
    store.run_pipes()
    push(source, {"id": 2, "new": 1}, b"junk")
    commit = staging.commit

    def late(*arguments):
        monkeypatch.setattr(staging, "commit", commit)
        getattr(store, rival)(["table"] if rival == "run_pipes" else "table")
        return commit(*arguments)

    monkeypatch.setattr(staging, "commit", late)
    store.run_pipes()
    written = rival == "run_pipes"
    assert (column(store), len(column(store, "value", "table.dead"))) == ([1, 2][: 1 + written], written)
    assert ("new" in store.topic("table").schema.names) == written
    assert store.verify().ok


def test_lost_reply_to_a_commit_repeats_nothing(store, monkeypatch):
    source_of(store, {"id": 1})
    store.create_pipe("orders", "table")
    commit = staging.commit

    def unanswered(*arguments):
        monkeypatch.setattr(staging, "commit", commit)
        commit(*arguments)
        raise jjq.StoreError("no reply", outcome="unknown")

    monkeypatch.setattr(staging, "commit", unanswered)
    store.run_pipes()
    assert (progress(store), column(store)) == (("running", 0, 1, 0), [1])


@pytest.mark.slow
def test_registry_outage_delays_a_pipe(store, registry, through_broker):
    source_of(store, *serialized(registry.url, record("Order", id="long"), [{"id": 1}]))
    registry.status = 503
    store.create_pipe("orders", "table", format="avro", registry=registry.url)
    assert progress(store) == ("delayed", 1, 0, 0)
    registry.status = None
    wait_until(lambda: progress(store) == ("running", 0, 1, 0))
    assert (store.pipe("table").problem, column(store)) == (None, [1])


@pytest.mark.slow
@pytest.mark.embedded
def test_silent_registry_holds_up_no_other_pipe(store, registry):
    source_of(store, *serialized(registry.url, "long", [1]))
    store.create_topic("clicks").push(json.dumps({"id": 1}))
    store.create_pipe("orders", "a", format="avro", registry=registry.url)
    store.create_pipe("clicks", "b")
    registry.answering.clear()
    runner = PipeRunner(store.context, lambda *_: True)
    thread = threading.Thread(target=runner.run_until_stopped)
    thread.start()
    try:
        wait_until(lambda: store.pipe("b").rows)
        assert (store.pipe("a").state, store.pipe("a").rows) == ("running", 0)
        registry.answering.set()
        wait_until(lambda: store.pipe("a").rows)
    finally:
        runner.stop()
        thread.join()
