"""A doubt about a pipe's rows stays in its status until it is cleared."""

import shlex

import pytest

import jjq
from jjq.engine.pipes.stored_warnings import add_warnings
from tests.support.debezium import COLUMNS, TEXT, Table, table_of
from tests.support.pipes import mirror, piped, push, rows


def snapshot(table, ids, markers=None, invalid_id=None):
    """Send the rows of a snapshot, which all have one log position."""
    markers = markers or [*["first", *["true"] * len(ids)][: len(ids) - 1], "last"]
    lsn = table.lsn
    for number, marker in zip(ids, markers, strict=True):
        table.lsn = lsn
        table.source["snapshot"] = marker
        table.emit("r", {"id": number, "n": "text" if number == invalid_id else 0, "note": "a"})
    table.source["snapshot"] = "false"


def warnings_of(store):
    (pipe,) = store.run_pipes()
    assert pipe.problem is None
    return pipe.warnings


@pytest.mark.slow
def test_advice_after_a_second_snapshot_removes_only_the_deleted_rows(store, through_broker):
    table = table_of(store)
    mirror(store)
    snapshot(table, [1, 2, 3])
    assert warnings_of(store) == ()
    snapshot(table, [1, 3])
    table.insert(id=4, n=0, note="a")
    (warning,) = warnings_of(store)
    *command, topic, flag, condition = shlex.split(warning.split("`")[1])
    assert [*command, flag] == ["jjq", "topic", "delete-rows", "--where"]
    store.delete_rows(topic, condition)
    store.alter_pipe("orders", warnings=None)
    table.insert(id=5, n=0, note="a")
    assert [row[0] for row in rows(store)] == [1, 3, 4, 5]
    assert warnings_of(store) == ()
    with pytest.raises(jjq.InvalidArgument):
        store.rebuild_pipe("orders")
    assert store.rebuild_pipe("orders", accept_loss=True).warnings == (warning,)


@pytest.mark.slow
@pytest.mark.embedded
def test_repair_after_a_retry_of_both_snapshots_dead_letters_leaves_the_current_rows(store):
    table = table_of(store)
    mirror(store, on_error="dead_letter")
    snapshot(table, [1, 2, 3], invalid_id=2)
    store.run_pipes()
    snapshot(table, [1, 3], invalid_id=3)
    (warning,) = warnings_of(store)
    assert store.pipe("orders").dead == 2
    store.create_pipe("orders.dead", "orders", on_error="rescue")
    store.run_pipes()
    *_, condition = shlex.split(warning.split("`")[1])
    store.delete_rows("orders", condition)
    assert [row[0] for row in rows(store)] == [1, 3]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize(
    ("options", "source", "markers"),
    [
        ({}, {}, ["last"]),
        ({}, {}, ["true", "last"]),
        ({}, {"lsn": None}, ["last"]),
        ({"partitions": 3}, {}, ["first", "true", "true", "last"]),
        ({"flattened": "with positions"}, {}, ["first", "last"]),
    ],
)
def test_snapshot_without_one_first_offset_warns_and_advises_no_delete(store, options, source, markers):
    table = table_of(store, **options)
    table.source |= source
    mirror(store)
    snapshot(table, range(6))
    for _ in range(2):
        assert warnings_of(store) == ()
        snapshot(table, range(len(markers)), markers)
        (warning,) = warnings_of(store)
        assert "delete-rows" not in warning
        store.alter_pipe("orders", warnings=None)


@pytest.mark.embedded
def test_only_a_full_snapshot_of_the_same_routed_table_warns(store):
    table = table_of(store)
    mirror(store)
    snapshot(table, [1, 2])
    store.run_pipes()
    snapshot(Table(table.topic, COLUMNS, name="other"), [3, 4])
    snapshot(table, [1], ["incremental"])
    assert warnings_of(store) == ()
    snapshot(table, [1, 2])
    (warning,) = warnings_of(store)
    assert "delete-rows" not in warning  # it would delete the other table's rows


def test_doubts_about_columns_and_values_are_stored_once_and_without_the_values(store):
    table = table_of(store)
    mirror(store, on_error="rescue")
    table.insert(id=1, n=0, note="a")
    table.columns |= {"more": TEXT}
    for number in (2, 3):
        table.insert(id=number, n=f"secret {number}", note="a", more=None)
        column_warning, value_warning = warnings_of(store)
    assert "'more'" in column_warning
    assert "'n'" in value_warning
    assert "secret" not in value_warning


def test_cleared_warning_about_a_schema_stays_cleared(store):
    source = piped(store, {"id": 1, "__deleted": "true"}, key="id")
    with pytest.raises(jjq.InvalidArgument):
        store.alter_pipe("table", warnings=["other"])
    assert len(store.alter_pipe("table", max_columns=9).warnings) == 1
    store.alter_pipe("table", warnings=None)
    push(source, {"id": 2, "__deleted": "true"})
    assert warnings_of(store) == ()


@pytest.mark.slow
@pytest.mark.embedded
def test_rebuild_that_may_undo_a_redaction_warns(store):
    piped(store, {"id": 1, "name": "secret"})
    store.redact("table", "id = 1", columns=["name"])
    assert len(store.rebuild_pipe("table", accept_loss=True).warnings) == 1


def test_warnings_beyond_the_limit_add_one_line():
    notes = add_warnings({}, map(str, range(60)))
    assert len(notes["warnings"]) == 51
    assert add_warnings(notes, ["another"]) == notes
