"""Altering, rebuilding and recreating a pipe, and retrying its dead letters, neither lose nor repeat rows."""

import ast
import contextlib
import threading

import pyarrow as pa
import pytest

import jjq
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.engine.pipes.runner import PipeRunner
from jjq.engine.swaps import swap
from jjq.recovery import repair
from tests.crash.losing import lose_catalog
from tests.support.cluster import wait_until
from tests.support.pipes import AT, TIME, column, drafts, headers, piped, progress, push, records, source_of


@pytest.mark.slow
def test_altered_pipe_keeps_its_backlog(store, through_broker):
    piped(store, {"id": 0}, *({"id": n, "at": n} for n in range(1, 6)), key="id", schema=AT, timezone="Asia/Tokyo")
    store.alter_topic("orders", retention="1 us")
    pipe = store.alter_pipe("table", epoch_unit="s", timezone=None, schema={"n": "int16"}, history="1 day")
    assert (pipe.state, pipe.positions, pipe.epoch_unit, pipe.timezone) == ("stopped", {0: 1}, "s", None)
    store.maintain()
    store.resume_pipe("table")
    assert (progress(store), column(store)) == (("running", 0, 6, 0), list(range(6)))
    table = store.topic("table")
    assert (table.schema.field("n").type, table.config.history_us) == (pa.int16(), 86_400 * 10**6)


@pytest.mark.slow
def test_invalid_changes_change_nothing(store, through_broker):
    piped(store, {"id": 1, "n": 1}, key="id")
    before = store.pipe("table")
    invalid = [{"source": "x"}, {"format": "avro"}, {"epoch": "s"}, {"dead_letter": "orders"}, {"history": "soon"}]
    need_rebuild = [{"key": "n"}, {"sequence_by": "id"}, {"partitions": 3}, {"schema": {"n": str}}, {"key": None}]
    for call, changes in ((store.alter_pipe, invalid + need_rebuild), (store.rebuild_pipe, invalid)):
        for each in changes:
            with pytest.raises(jjq.InvalidArgument):
                call("table", **each)
    assert store.pipe("table") == before
    for each in need_rebuild:
        store.rebuild_pipe("table", **each)
    assert (store.topic("table").key, store.topic("table").partitions, column(store, "n")) == (None, 3, ["1"])


@pytest.mark.embedded
def test_key_of_an_unusable_type_can_be_altered(store):
    piped(store, {"id": 1.5}, key="id")
    assert store.alter_pipe("table", schema={"id": str}).state == "stopped"
    store.resume_pipe("table")
    assert (progress(store), column(store)) == (("running", 0, 1, 0), ["1.5"])


@pytest.mark.slow
def test_rebuild_replaces_the_table_and_its_dead_letters(store, through_broker):
    store.create_topic("table", schema=AT, retention="30 days")
    source = piped(store, {"id": 1}, {"id": 2, "at": 5}, b"junk", {"id": 3, "ID": 0})
    pipe = store.rebuild_pipe("table", epoch_unit="s", on_error="rescue")
    assert (pipe.rows, pipe.dead, pipe.rescued, pipe.rebuild, pipe.epoch_unit) == (3, 1, 1, None, "s")
    assert [(each["value"], headers(each)["jjq-dead-pipe"]) for each in records(store, "table.dead")] == [
        (b"junk", b"table")
    ]
    push(source, {"id": 4}, b"more")
    assert (progress(store), column(store), column(store, "at")[1].second) == (("running", 0, 4, 2), [1, 2, 3, 4], 5)
    assert store.topic("table").config.retention_us == 30 * 86_400 * 10**6
    assert ([each.name for each in store.pipes()], store.verify().problems) == (["table"], [])


@pytest.mark.slow
def test_interrupted_rebuild_holds_retention_and_is_completed_later(store, monkeypatch):
    source = piped(store, *({"id": n} for n in range(5)))
    source.push_file(b"large")
    assert store.rebuild_pipe("table", schema={"id": str}, wait=False).rebuild["lag"] == 6
    store.alter_topic("orders", retention="1 us")
    store.maintain()
    for call in (store.alter_pipe, store.rebuild_pipe):
        with pytest.raises(jjq.InvalidArgument):
            call("table")

    def interrupted(*_, **__):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(swap, "swap", interrupted)
        with pytest.raises(KeyboardInterrupt):
            store.run_pipes()
    assert column(store) == list(range(5))
    push(source, {"id": 5})
    assert (progress(store), column(store), drafts(store)) == (("running", 0, 6, 1), list("012345"), [])
    store.maintain(grace_us=0)
    with store.open_object(headers(records(store, "table.dead")[0])["jjq-object"]) as file:
        assert file.read() == b"large"


def test_failed_or_cancelled_rebuild_leaves_nothing(store):
    piped(store, {"id": 1}, {"other": 2})
    before = store.pipe("table"), store.topic("table").id, []
    for settings in ({"key": "id"}, {"key": "missing", "on_error": "dead_letter"}):
        with pytest.raises(jjq.InvalidArgument):
            store.rebuild_pipe("table", **settings)
    store.rebuild_pipe("table", wait=False)
    store.cancel_rebuild("table")
    store.create_subscriber("table", name="reader").close()
    with pytest.raises(jjq.TopicInUse):
        store.rebuild_pipe("table")
    assert (store.pipe("table"), store.topic("table").id, drafts(store)) == before


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("loss", ["emptied", "recreated", "other rows", "other letters"])
def test_rebuild_removes_rows_only_if_told_to(store, loss):
    source = piped(store, {"id": 1}, b"junk")
    if loss == "emptied":
        source.empty()
    elif loss == "recreated":
        store.delete_topic("orders")
        source = source_of(store)
    else:
        store.topic("table").push({"id": 9}) if loss == "other rows" else store.topic("table.dead").push(b"own")
    push(source, {"id": 2})
    with pytest.raises(jjq.InvalidArgument if "other" in loss else jjq.DataLoss):
        store.rebuild_pipe("table")
    assert (column(store)[0], drafts(store)) == (1, [])
    assert store.rebuild_pipe("table", accept_loss=True).state == "running"
    assert column(store) == ([1, 2] if "other" in loss else [2])


@pytest.mark.embedded
@pytest.mark.parametrize("expected", [[], [5]], ids=["delete", "update"])
@pytest.mark.slow
def test_write_during_a_rebuild_stops_it(store, expected):
    piped(store, {"id": 1, "n": 1}, key="id")
    store.rebuild_pipe("table", wait=False)
    table = store.topic("table")
    table.push(table.get(1) | {"n": 5}) if expected else table.delete(1)
    assert (store.run_pipes()[0].rebuild["state"], column(store, "n")) == ("stopped", expected)
    store.rebuild_pipe("table", accept_loss=True)
    assert column(store, "n") == [1]
    store.delete_pipe("table")
    store.revert_topic("table")
    assert column(store, "n") == expected


def test_two_runners_finish_a_rebuild_at_once(store, location, monkeypatch):
    piped(store, {"id": 1})
    store.rebuild_pipe("table", schema={"id": str}, wait=False)
    find, move = store.context.catalog.topic, swap._move

    def overtaken(name):
        monkeypatch.undo()
        found = find(name)
        with jjq.open(location, maintenance=False) as rival:
            rival.run_pipes()
        return found

    def late(*arguments, **options):
        monkeypatch.setattr(store.context.catalog, "topic", overtaken)
        return move(*arguments, **options)

    monkeypatch.setattr(swap, "_move", late)
    assert (progress(store), column(store), drafts(store)) == (("running", 0, 1, 0), ["1"], [])


@contextlib.contextmanager
def running(context):
    """Run all pipes in a thread until the block ends."""
    runner = PipeRunner(context, lambda _: True)
    thread = threading.Thread(target=runner.run_until_stopped)
    thread.start()
    try:
        yield
    finally:
        runner.stop()
        thread.join()


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", [None, "id"])
def test_rival_runners_rebuild_and_change_types_under_load(store, location, monkeypatch, key):
    monkeypatch.setattr("jjq.engine.pipes.runner._REFRESH_S", 0.02)
    source = source_of(store, {"id": 0}, partitions=3)
    store.create_pipe("orders", "table", key=key, on_error="dead_letter")
    with contextlib.ExitStack() as stack:
        for _ in range(2):
            stack.enter_context(running(stack.enter_context(jjq.open(location, maintenance=False)).context))
        for n in range(1, 41):
            push(source, {"id": n, f"x{n // 4}": [[], [0], [0.5], [1]][n % 4]}, b"junk", partition=n % 3)
            if n % 5 == 0:
                wait_until(lambda: store.pipe("table").rebuild is None)
                store.rebuild_pipe("table", wait=False)
            if n % 2:
                store.run_pipes()
        wait_until(lambda: progress(store) == ("running", 0, 41, 40) and not store.pipe("table").rebuild)
    assert (sorted(column(store)), len(records(store, "table.dead"))) == (list(range(41)), 40)
    assert (drafts(store), store.verify().problems) == ([], [])


@pytest.mark.parametrize("lost", ["target", "catalog"])
@pytest.mark.slow
def test_rebuild_is_the_remedy_for_a_stop(tmp_path, lost):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        source = piped(store, {"id": 1})
        store.maintain()
        push(source, {"id": 2})
        store.delete_topic("table") if lost == "target" else store.run_pipes()
    if lost == "catalog":
        lose_catalog(tmp_path / "store")
        repair(tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        assert "jjq pipe rebuild" in store.run_pipes()[0].problem
        assert (store.rebuild_pipe("table").state, column(store)) == ("running", [1, 2])


def test_pipe_that_is_created_again_continues(store, through_broker):
    source = piped(store, {"id": 1}, b"junk")
    with pytest.raises(jjq.PipeExists):
        store.create_pipe("orders", "table", name="twin")
    store.delete_pipe("table")
    push(source, {"id": 2})
    with pytest.raises(jjq.InvalidArgument):
        store.create_pipe("orders", "table", start={0: 0})
    store.create_pipe("orders", "table", max_columns=9)
    assert (progress(store), column(store)) == (("running", 0, 1, 0), [1, 2])
    store.delete_pipe("table")
    store.topic("table").empty()
    store.create_pipe("orders", "table")
    assert (progress(store)[2], column(store)) == (2, [1, 2])


@pytest.mark.embedded
def test_copied_rows_are_not_added_again(store):
    source = piped(store, {"id": 1})
    rows = store.topic("table").read().read_all()
    store.create_topic("copy", schema=rows.schema).push_table(rows)
    push(source, {"id": 2})
    with pytest.raises(jjq.InvalidArgument) as raised:
        store.create_pipe("orders", "copy")
    store.create_pipe("orders", "copy", start=ast.literal_eval(raised.value.message.rpartition("start=")[2]))
    assert (progress(store, "copy")[2], column(store, topic="copy")) == (1, [1, 2])


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("sequence_by", [None, "v"])
@pytest.mark.parametrize("apart", [False, True])
def test_retry_undoes_no_later_change(store, sequence_by, apart):
    """For each key: `r` is a row, `l` a record that becomes a dead letter, and `d` a delete."""
    source = piped(store, key="id", sequence_by=sequence_by, schema=AT, on_error="dead_letter")
    for key, steps in enumerate(["ld", "rld", "lr", "rl", "rdl", "ldr", "ld"]):
        for v, step in enumerate(steps):
            value = {"id": key, "v": v, "at": 1 if step == "l" else None}
            push(source, None if step == "d" else value, key=b"%d" % key, timestamp=TIME)
            if apart:
                store.run_pipes()
    store.run_pipes()
    store.create_pipe("table.dead", "table", epoch_unit="s")
    assert progress(store, "table-2")[::3] == ("running", 0)
    assert dict(zip(column(store), column(store, "v"), strict=True)) == {2: 1, 3: 1, 4: 2, 5: 2}


@pytest.mark.embedded
def test_retry_stops_if_the_table_has_forgotten_its_deletes(store):
    source = piped(store, {"id": 1}, {"id": 1, "at": 1}, key="id", history="1 us", schema=AT, on_error="dead_letter")
    push(source, None, key=b"1")
    store.run_pipes()
    wait_until(lambda: store.maintain() and store.topic("table").offsets()[0].start == 2)
    store.create_pipe("table.dead", "table", epoch_unit="s")
    assert (progress(store, "table-2")[0], column(store)) == ("stopped", [])


def test_retry_repeats_no_row(store):
    piped(store, {"id": 1, "at": 1}, schema=AT)
    store.delete_pipe("table")
    store.create_pipe("orders", "table", schema=AT)  # which writes the letter again
    store.run_pipes()
    for source, unit in (("table.dead", None), ("table.dead", "s"), ("table-2.dead", "s")):
        name = store.create_pipe(source, "table", epoch_unit=unit).name
        assert progress(store, name)[:2] == ("running", 0)
        store.delete_pipe(name)
    assert column(store) == [1]


@pytest.mark.embedded
def test_retry_takes_the_settings_of_the_original_pipe(store):
    settings = {"key": "id", "schema": AT, "timezone": "Asia/Tokyo", "on_error": "dead_letter"}
    piped(store, {"id": 1, "at": "2026-01-01 10:00:00", "e": 1, "E": 2}, **settings)
    store.create_pipe("table.dead", "table", on_error="rescue")
    store.run_pipes()
    assert store.topic("table").get(1)["at"].hour == 1


@pytest.mark.embedded
@pytest.mark.parametrize(("on_error", "rescued"), [(None, [None, '{"id":"x"}']), ("dead_letter", [None])])
def test_retry_rescues_if_the_original_pipe_does(store, on_error, rescued):
    source = piped(store, {"id": 1}, on_error="rescue")
    store.alter_pipe("table", on_error=None)
    push(source, {"id": "x"})
    store.run_pipes()
    store.alter_pipe("table", on_error="rescue")
    store.create_pipe("table.dead", "table", on_error=on_error)
    store.run_pipes()
    assert column(store, "_rescued") == rescued


@pytest.mark.sampled(1)
@pytest.mark.parametrize("on_error", ["stop", "rescue"])
@pytest.mark.slow
def test_rebuild_passes_the_records_that_were_skipped(store, on_error):
    source = piped(store, {"id": 1}, b"junk", {"id": 2}, key="id", on_error=on_error)
    store.resume_pipe("table", skip=True)
    store.run_pipes()
    for _ in range(2):
        found = store.rebuild_pipe("table")
        assert (found.state, found.on_error, found.dead, sorted(column(store))) == ("running", on_error, 1, [1, 2])
    assert [each["value"] for each in records(store, "table.dead")] == [b"junk"]
    push(source, b"junk")
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe("table")


@pytest.mark.embedded
@pytest.mark.slow
def test_rebuild_stops_at_a_skipped_record_whose_retry_became_a_row(store):
    piped(store, {"id": 1}, {"id": 2, "at": 1}, key="id", schema=AT)
    store.resume_pipe("table", skip=True)
    store.run_pipes()
    retry = store.create_pipe("table.dead", "table", epoch_unit="s")
    store.run_pipes()
    store.delete_pipe(retry.name)
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe("table")
    assert sorted(column(store)) == [1, 2]


@pytest.mark.embedded
def test_retry_loses_ties_and_follows_the_deletes_of_a_later_pipe(store):
    settings = {"key": "id", "sequence_by": "v", "schema": AT, "on_error": "dead_letter"}
    source = piped(store, {"id": 1, "v": 1, "at": 1}, {"id": 2, "v": 1, "at": 1}, {"id": 2, "v": 1}, **settings)
    store.delete_pipe("table")
    store.create_pipe("orders", "table", **settings)
    with pytest.raises(jjq.InvalidArgument):
        store.alter_pipe("table", dead_letter="other")
    push(source, None, key=b"1")
    store.run_pipes()
    store.create_pipe("table.dead", "table", epoch_unit="s")
    store.run_pipes()
    store.topic("table.dead").empty()
    store.alter_pipe("table", dead_letter="other")
    assert (column(store), column(store, "at")) == ([2], [None])


@pytest.mark.slow
def test_declarations_and_positions_outlast_a_pipe_and_a_revert(store):
    source = piped(store, {"id": 1}, schema={"id": str})
    store.delete_pipe("table")
    push(source, {"id": 2})
    store.create_pipe("orders", "table")
    store.run_pipes()
    store.rebuild_pipe("table")
    push(source, {"id": 3})
    assert (progress(store)[2], column(store)) == (3, ["1", "2", "3"])
    store.delete_pipe("table")
    store.revert_topic("table", force=True)
    store.create_pipe("orders", "table")
    assert (progress(store)[2], column(store)) == (1, ["1", "2", "3"])


@pytest.mark.embedded
def test_table_of_an_earlier_version_does_not_guess_a_time_zone(store):
    zoned, local = "2026-01-01T10:00:00Z", "2026-01-01T11:00:00"
    columns = {"seen": "timestamp", "inner": "struct<seen: timestamp>"}  # inferred, but not marked as such
    store.create_topic(
        "table", schema=AT | columns | dict(zip(SOURCE_COLUMNS.names, SOURCE_COLUMNS.types, strict=True))
    )
    piped(store, {"at": local, "seen": zoned}, {"seen": local}, {"inner": {"seen": local}}, schema=AT)
    assert ([each and each.hour for each in column(store, "at")], store.pipe("table").dead) == ([11], 2)
    store.create_pipe("table.dead", "table", timezone="Europe/Paris")
    store.run_pipes()
    assert [each and each.hour for each in column(store, "seen")] == [10, 10, None]


@pytest.mark.embedded
@pytest.mark.slow
def test_new_pipe_is_not_advised_to_revive_the_last_rows(store):
    source = piped(store, {"id": 1}, {"id": 2})
    for end in (2, 3):
        store.delete_pipe("table")
        store.delete_rows("table", f"id = {end}")
        store.erase_replaced("table")
        with pytest.raises(jjq.InvalidArgument, match=f"start={{0: {end}}}"):
            store.create_pipe("orders", "table")
        store.create_pipe("orders", "table", start={0: end})
        push(source, {"id": end + 1})
        store.run_pipes()
        assert column(store) == [1, end + 1]


@pytest.mark.parametrize(
    ("conditions", "kept"), [(["id = 4", "id = 3", "id = 2"], [1]), (["id > 0"], []), (["true"], [])]
)
@pytest.mark.slow
def test_positions_outlast_any_number_of_corrections(store, conditions, kept):
    source = piped(store, *({"id": n} for n in (1, 2, 3, 4)))
    store.rebuild_pipe("table")
    store.delete_pipe("table")
    for condition in conditions:
        store.delete_rows("table", condition)
        store.erase_replaced("table")
    store.delete_pipe(store.create_pipe("orders", "other").name)  # which drops the positions of erased tables
    for _ in range(1 if kept else 2):
        for pipe in store.pipes():
            store.delete_pipe(pipe.name)
        with pytest.raises(jjq.InvalidArgument, match=r"start=\{0: 4\}"):
            store.create_pipe("orders", "table")
        store.create_pipe("orders", "table", start={0: 4})
    push(source, {"id": 5})
    store.run_pipes()
    assert column(store) == [*kept, 5]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("key", [None, "id"])
def test_overwritten_table_is_filled_again_once_it_is_emptied(store, key):
    piped(store, {"id": 1}, key=key)
    store.delete_pipe("table")
    store.swap_topic(store.draft_topic("table", mode="overwrite").name)
    with pytest.raises(jjq.InvalidArgument, match="empty"):
        store.create_pipe("orders", "table")
    store.topic("table").empty()
    store.create_pipe("orders", "table")
    store.run_pipes()
    assert column(store) == [1]


def test_rebuild_keeps_the_history_of_a_target_without_a_key(store):
    piped(store, {"id": 1}, history="1 day")
    store.alter_topic("table", history="2 days")
    store.rebuild_pipe("table", key=None, schema={"id": str})
    config = store.topic("table").config
    assert (column(store), config.replaced_history_us, config.history_us) == (["1"], 2 * 86_400 * 10**6, None)
