"""A pipe whose source or table starts above offset 0 has lost nothing by that."""

import pytest

import jjq
from tests.pipes.decoding import encoded
from tests.support.debezium import UNCHANGED, table_of
from tests.support.pipes import column, mirror, piped, push, rows, source_of

VALUES = [{"id": number} for number in range(4)]


def replace_source(store, *values):
    draft = store.draft_topic("orders", mode="overwrite")
    push(draft, *values)
    return store.swap_topic(draft)


def test_correction_before_the_pipe_does_not_stop_a_rebuild(store):
    source_of(store, *VALUES)
    store.delete_rows("orders", "_offset = 1")
    store.create_pipe("orders", "table")
    store.run_pipes()
    store.rebuild_pipe("table")
    assert column(store) == [0, 2, 3]


def test_correction_between_two_pipes_stops_a_rebuild(store):
    piped(store, *VALUES)
    store.delete_pipe("table")
    store.delete_rows("orders", "_offset = 1")
    store.create_pipe("orders", "table")
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe("table")
    assert column(store) == [0, 1, 2, 3]


def test_refusal_counts_only_the_removed_records(store):
    source_of(store, *VALUES)
    replace_source(store, *VALUES)
    store.create_pipe("orders", "table")
    store.run_pipes()
    for offset in (5, 7):
        store.delete_rows("orders", f"_offset = {offset}")
    with pytest.raises(jjq.DataLoss) as refused:
        store.rebuild_pipe("table")
    assert refused.value.lost == 2


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("is_changed", [False, True])
def test_rebuild_matches_rows_from_before_reverts_of_the_source(store, is_changed):
    source_of(store, {"id": 0}, partitions=2).push(encoded({"id": 1}), partition=1)
    store.create_pipe("orders", "table")
    for number in (2, 3):
        store.topic("orders").push(b"not JSON", partition=0)
        store.run_pipes()
        store.delete_pipe("table")
        replace_source(store, {"id": 9})
        push(store.revert_topic("orders"), {"id": number})
        store.create_pipe("orders", "table")
    store.run_pipes()
    if is_changed:
        store.topic("table").trim({0: 1})
        with pytest.raises(jjq.InvalidArgument):
            store.rebuild_pipe("table")
    else:
        report = store.rebuild_pipe("table").rebuilt
        assert (sorted(column(store)), report["after"]["dead"]) == ([0, 1, 2, 3], 2)


@pytest.mark.slow
@pytest.mark.parametrize("is_lagging", [False, True])
@pytest.mark.parametrize("mistake", ["delete", "load"])
@pytest.mark.parametrize("undo", ["revert", "restore"])
def test_pipe_that_ran_across_the_undone_write_is_refused(store, undo, mistake, is_lagging):
    piped(store, *VALUES)
    if is_lagging:
        store.pause_pipe("table")
        push(store.topic("orders"), {"id": 4})
    version = store.topic("orders").versions()[0].version
    if mistake == "delete":
        store.delete_rows("orders", "_offset = 1")
    else:
        store.overwrite_topic("orders", [b"{}"], "value = X'7B7D'")
    store.delete_pipe("table")
    source = store.revert_topic("orders") if undo == "revert" else store.restore_topic("orders", version=version)
    push(source, {"id": 5})
    with pytest.raises(jjq.InvalidArgument):
        store.create_pipe("orders", "table")
    store.create_pipe("orders", "new_table")
    store.run_pipes()
    assert store.topic("new_table").read().read_all()["id"].to_pylist() == [0, 1, 2, 3, *[4] * is_lagging, 5]


@pytest.mark.slow
def test_pipe_is_refused_after_a_correction_of_the_reverted_source_and_continues_at_latest(store):
    piped(store, *VALUES)
    store.delete_rows("orders", "_offset = 1")
    store.delete_pipe("table")
    first_offset = store.revert_topic("orders").offsets()[0].start
    store.delete_rows("orders", f"_offset = {first_offset}")
    with pytest.raises(jjq.InvalidArgument):
        store.create_pipe("orders", "table")
    store.create_pipe("orders", "table", start="latest")
    push(store.topic("orders"), {"id": 4})
    store.run_pipes()
    assert column(store) == [0, 1, 2, 3, 4]


def test_pipe_reads_a_reverted_source_of_new_records_from_its_first_offsets(store):
    piped(store, *VALUES)
    store.delete_pipe("table")
    replace_source(store, {"id": 4})
    replace_source(store, {"id": -1})
    source = store.revert_topic("orders")
    with pytest.raises(jjq.InvalidArgument):
        store.create_pipe("orders", "table")
    store.create_pipe("orders", "table", start=source.resolve("earliest"))
    store.run_pipes()
    assert column(store) == [0, 1, 2, 3, 4]


def test_position_from_before_a_reverted_correction_is_dropped_if_a_later_pipe_has_read_on(store):
    source = piped(store, {"id": 0}, {"id": 1})
    store.delete_pipe("table")
    push(source, {"id": 2})
    store.delete_rows("orders", "_offset = 0")
    store.create_pipe("orders", "table")
    store.run_pipes()
    store.delete_pipe("table")
    store.revert_topic("orders")
    with pytest.raises(jjq.InvalidArgument):
        store.create_pipe("orders", "table")
    assert column(store) == [0, 1, 2]


def test_recreated_pipe_gets_unread_rows_that_a_revert_brings_back(store):
    source = piped(store, {"id": 0})
    store.delete_pipe("table")
    push(source, {"id": 1}, {"id": 2})
    store.delete_rows("orders", "_offset = 1")
    store.revert_topic("orders")
    store.create_pipe("orders", "table")
    store.run_pipes()
    assert column(store) == [0, 1, 2]


def test_recreated_pipe_repairs_a_keyed_table_after_a_restore(store):
    version = source_of(store, {"id": 0, "n": 1}).versions()[0].version
    store.create_pipe("orders", "table", key="id")
    store.run_pipes()
    store.delete_pipe("table")
    replace_source(store, {"id": 0, "n": -1})
    store.create_pipe("orders", "table", key="id")
    store.run_pipes()
    store.delete_pipe("table")
    store.restore_topic("orders", version=version)
    store.create_pipe("orders", "table", key="id")
    store.run_pipes()
    assert store.topic("table").get(0)["n"] == 1


@pytest.mark.slow
def test_rebuilt_mirror_with_a_history_finds_earlier_values(store):
    table = table_of(store)
    mirror(store, history="1 day", on_error="rescue")
    table.insert(id=1, n=0, note="long")
    store.run_pipes()
    store.rebuild_pipe("orders")
    table.change_key({"id": 1}, id=2, n=0, note=UNCHANGED)
    table.update(id=7, n=1, note=UNCHANGED)  # of a row that the mirror lacks, so it searches the history
    assert [row[:3] for row in rows(store)] == [(2, 0, "long"), (7, 1, None)]
