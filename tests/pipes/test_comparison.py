"""A rebuild compares its table with the present one, and needs `accept_loss` to lose or undo anything."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from jjq.engine.pipes import comparison
from jjq.engine.pipes.runner import PipeRunner
from jjq.engine.swaps import swap
from jjq.format import spill
from tests.pipes.decoding import encoded
from tests.support.cluster import wait_until
from tests.support.debezium import UNCHANGED, table_of
from tests.support.pipes import AT, column, drafts, piped, push, records, source_of


def needs_consent(store, **settings):
    """Returns the report of the rebuild that follows the error's advice."""
    before = store.topic("table").id
    with pytest.raises(jjq.InvalidArgument, match="accept_loss"):
        store.rebuild_pipe("table", **settings)
    assert (store.topic("table").id, store.pipe("table").rebuild) == (before, None)
    return store.rebuild_pipe("table", accept_loss=True, **settings).rebuilt


@pytest.mark.slow
def test_rows_that_would_become_dead_letters(store, through_broker):
    piped(store, {"id": "a"}, {"id": "b"}, {"id": "3"})
    assert needs_consent(store, schema={"id": int}) == {
        "before": {"rows": 3, "dead": 0, "columns": {"id": "string"}},
        "after": {"rows": 1, "dead": 2, "columns": {"id": "int64"}},
    }


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize("key", [None, "id"])
@pytest.mark.parametrize("first", [[{"id": 1}], [{"id": 1}, {"id": 2}], [b"junk"]])
def test_records_of_an_earlier_source_with_the_same_name(store, key, first):
    piped(store, *first, key=key, on_error="dead_letter")
    store.delete_pipe("table")
    store.delete_topic("orders")
    piped(store, {"id": 9})
    needs_consent(store)
    assert column(store) == [9]


@pytest.mark.sampled(2)
@pytest.mark.embedded
@pytest.mark.parametrize("change", ["delete", "update", "null", "empty"])
@pytest.mark.slow
def test_correction_that_the_history_no_longer_shows(store, change):
    piped(store, {"id": 1, "n": 1}, {"id": 2, "n": 2}, key="id", history="1 us")
    table = store.topic("table")
    if change in ("update", "null"):
        table.push(table.get(1) | {"n": 5 if change == "update" else None})
    else:
        table.delete(1) if change == "delete" else table.empty()
    wait_until(lambda: store.maintain() and table.offsets()[0].start == table.offsets()[0].end)
    needs_consent(store)
    assert column(store, "n") == [1, 2]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("settings", [{}, {"epoch_unit": "ms"}, {"schema": {"id": str}}])
def test_altered_setting_would_change_earlier_rows(store, settings):
    piped(store, {"id": 1, "at": 1767261600}, schema=AT, epoch_unit="s")
    store.alter_pipe("table", epoch_unit="ms")
    needs_consent(store, **settings)
    assert column(store, "at")[0].year == 1970
    store.rebuild_pipe("table", epoch_unit="s")
    assert column(store, "at")[0].year == 2026


@pytest.mark.embedded
@pytest.mark.parametrize("other", [1, 7], ids=["wrong row", "no row"])
@pytest.mark.slow
def test_tombstone_of_the_former_key(store, other):
    push(piped(store, {"id": 1, "n": 2}, {"id": 2, "n": other}, key="id"), None, key=b"1")
    store.run_pipes()
    assert needs_consent(store, key="n")["before"]["rows"] == 1


@pytest.mark.slow
def test_added_columns_keep_their_type_and_position(store, through_broker):
    source = piped(store, {"id": 1, "n": 1}, schema={"n": "int16"})
    store.alter_topic(
        "table", add_columns={"price": "decimal(10,2)", "zip": str, "note": str}, change_columns={"n": int}
    )
    push(source, {"id": 2, "price": 0.1, "zip": 90210})
    store.run_pipes()
    report = store.rebuild_pipe("table").rebuilt
    assert list(report["after"]["columns"].items()) == list(report["before"]["columns"].items())
    assert (column(store, "price"), column(store, "zip")) == ([None, Decimal("0.1")], [None, "90210"])


@pytest.mark.slow
@pytest.mark.embedded
def test_records_that_the_pipe_has_not_applied_are_no_loss(store):
    source = source_of(store, {"id": 0})
    store.create_pipe("orders", "table", key="id", start="latest", schema=AT, on_error="dead_letter")
    push(source, {"id": 1}, {"id": 2}, {"id": 3}, {"id": 4, "x": [float("nan")]}, {"id": 1, "at": 5})
    store.run_pipes()
    store.pause_pipe("table")
    push(source, {"id": 2, "at": 6}, None, key=b"3")
    store.rebuild_pipe("table", epoch_unit="s")
    assert (sorted(column(store)), records(store, "table.dead")) == ([0, 1, 2, 4], [])


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("key", [None, "id"])
def test_large_table_is_compared_in_parts(store, monkeypatch, key):
    monkeypatch.setattr(spill, "BUFFER_BYTES", 50_000)
    monkeypatch.setattr(spill, "ROUND_BYTES", 100_000)
    source = source_of(store, partitions=2)
    source.push_many(
        [encoded({"id": n % 2000, "at": n + 1}) for n in range(3000)], keys=[n % 2000 for n in range(3000)]
    )
    store.create_pipe("orders", "table", key=key, schema=AT, epoch_unit="s")
    store.run_pipes()
    rows = store.rebuild_pipe("table", partitions=3).rebuilt["after"]["rows"]
    chunks = list(comparison._read_in_chunks(store.topic("orders").row, store.topic("table")))
    assert (rows, len(chunks) > 2) == (2000 if key else 3000, True)
    store.alter_pipe("table", epoch_unit="ms")
    with pytest.raises(jjq.InvalidArgument, match=f"{rows:,} values"):
        store.rebuild_pipe("table")


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["pipe", "user"])
def test_write_just_before_the_swap_is_not_lost(store, monkeypatch, writer):
    source, real, seen = piped(store, {"id": 1}), swap.swap, []

    def late(*arguments, **options):
        if not seen:
            push(source, {"id": 2}) if writer == "pipe" else store.topic("table").push({"id": 2})
            PipeRunner(store.context, lambda pipe: not pipe.rebuild).catch_up()
            seen.append(column(store))
        real(*arguments, **options)
        seen.append(column(store))

    monkeypatch.setattr(swap, "swap", late)
    store.rebuild_pipe("table", accept_loss=writer == "pipe", wait=False)
    store.run_pipes()
    store.cancel_rebuild("table")
    assert (seen, drafts(store)) == ([[1, 2]] * (2 if writer == "pipe" else 1), [])


@pytest.mark.embedded
@pytest.mark.parametrize("retention", [None, "365 days"])
@pytest.mark.slow
def test_trimmed_rows_would_return(store, retention):
    piped(store, {"id": 1}, {"id": 2})
    store.alter_topic("table", retention=retention)
    store.topic("table").trim({0: 1})
    needs_consent(store)
    assert column(store) == [1, 2]


@pytest.mark.embedded
@pytest.mark.parametrize("settings", [{"timezone": "Europe/Paris"}, {"schema": {"at": "timestamp_ntz"}}])
@pytest.mark.slow
def test_new_zone_or_type_moves_times_only_by_hours(store, settings):
    piped(store, {"at": 1767261600}, {"at": "2026-01-01T09:00:00"}, schema=AT, epoch_unit="s")
    store.rebuild_pipe("table", timezone="Asia/Tokyo")
    assert [each.hour for each in column(store, "at")] == [10, 0]
    store.alter_pipe("table", epoch_unit="ms")
    needs_consent(store, **settings)
    assert column(store, "at")[0].year == 1970


@pytest.mark.embedded
@pytest.mark.parametrize("name", ["at", "a.t"])
@pytest.mark.slow
def test_rescued_values_would_be_removed(store, name):
    exact = "2026-01-01T10:00:00.123456789Z"
    piped(store, {"n": 1}, {"n": 2}, {"n": "3", name: exact}, on_error="rescue")
    store.alter_pipe("table", on_error=None)
    needs_consent(store)
    assert "_rescued" not in store.topic("table").schema.names
    store.rebuild_pipe("table", on_error="rescue", schema={"n": int})  # only adds the nanoseconds
    assert list(json.loads(column(store, "_rescued")[2]).values()) == [exact]
    store.rebuild_pipe("table", schema={name: str})  # moves them to their column
    assert (column(store, name)[2], column(store, "_rescued")) == (exact, [None] * 3)


@pytest.mark.slow
@pytest.mark.embedded
def test_erased_rescued_value_would_return(store):
    piped(store, {"id": 1, "n": 1}, {"id": 2, "n": 2}, {"id": 3, "n": "x"}, on_error="rescue")
    correct(store, lambda row: row | {"_rescued": None}, on_error="rescue")
    needs_consent(store)
    assert column(store, "_rescued") == [None, None, '{"n":"x"}']


@pytest.mark.slow
@pytest.mark.embedded
def test_copy_of_a_row_would_be_removed(store):
    piped(store, {"id": 1}, {"id": 2})
    table = store.topic("table")
    table.push_table(table.read().read_all().slice(0, 1))
    report = needs_consent(store)
    assert (report["before"]["rows"], column(store)) == (3, [1, 2])


@pytest.mark.slow
@pytest.mark.embedded
def test_pipe_does_not_warn_of_its_own_reads_of_a_compacted_table(store, caplog):
    events = table_of(store)
    events.insert(id=1, n=1, note="long")
    store.create_pipe("events", "table", format="debezium", history="1 us")
    store.run_pipes()
    table = store.topic("table")
    wait_until(lambda: store.maintain() and table.offsets()[0].start == table.offsets()[0].end)
    events.change_key({"id": 1}, id=2, n=1, note=UNCHANGED)
    events.repeat(3)
    store.run_pipes()
    store.rebuild_pipe("table")
    assert (store.topic("table").get(2)["note"], caplog.messages) == ("long", [])


@pytest.mark.embedded
@pytest.mark.parametrize("condition", ["id = 1", "id > 0"])
@pytest.mark.slow
def test_rows_that_were_deleted_between_two_pipes_would_return(store, condition):
    source = piped(store, {"id": 1}, {"id": 2})
    store.delete_pipe("table")
    store.delete_rows("table", condition)
    store.create_pipe("orders", "table", start={0: 2})
    push(source, {"id": 3})
    store.run_pipes()
    needs_consent(store)
    assert column(store) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.embedded
def test_second_rebuild_can_change_the_sequence(store):
    piped(store, {"id": 1, "n": 2}, {"id": 1, "n": 1}, key="id")
    store.rebuild_pipe("table")
    store.rebuild_pipe("table", sequence_by="n")
    assert column(store, "n") == [2]


def correct(store, change, **settings):
    """Replaces the table with its changed rows, between two pipes."""
    rows = list(map(change, store.topic("table").read().read_all().to_pylist()))
    schema = pa.schema(field for field in store.topic("table").schema if field.name in rows[0])
    store.delete_pipe("table")
    draft = store.draft_topic("table", mode="overwrite", schema=schema)
    draft.push_many(rows)
    store.swap_topic(draft.name)
    store.create_pipe("orders", "table", start="latest", **settings)


@pytest.mark.sampled(4, fast=2)
@pytest.mark.embedded
@pytest.mark.parametrize("is_corrected", [False, True])
@pytest.mark.parametrize(
    ("value", "corrected", "settings"),
    [
        (10**9, 10**9 + 1, {"schema": {"n": float}}),
        (0.1, 0.2, {"schema": {"n": "float32"}}),
        ("MDA3", "erased", {"schema": {"n": "binary"}}),
        ("1.50", "2", {"schema": {"n": "decimal(5,1)"}}),
        (True, False, {"schema": {"n": str}}),
        ({"a": [1]}, {"a": [2]}, {"schema": {"n": str}}),
        ("2026-01-01", date(2000, 1, 1), {"schema": {"n": str}}),
        ("2026-01-01T10:00:00Z", datetime(2000, 1, 1, tzinfo=UTC), {"epoch_unit": "ms"}),
    ],
)
def test_new_type_or_unit_does_not_hide_a_correction(store, value, corrected, settings, is_corrected):
    piped(store, {"n": value}, epoch_unit="s")
    if is_corrected:
        correct(store, lambda row: row | {"n": corrected}, epoch_unit="s")
    report = needs_consent(store, **settings) if is_corrected else store.rebuild_pipe("table", **settings).rebuilt
    assert report["after"]["rows"] == 1


@pytest.mark.embedded
@pytest.mark.parametrize("erased", ["value", "column"])
@pytest.mark.slow
def test_erased_value_would_return_beside_a_rescued_one(store, erased):
    piped(store, {"n": 1}, {"n": 2}, {"n": "x", "mail": "a"}, on_error="rescue")
    kept = {"mail": None} if erased == "value" else {}
    correct(store, lambda row: {name: row[name] for name in row if name != "mail"} | kept, on_error="rescue")
    needs_consent(store)
    assert column(store, "mail") == [None, None, "a"]


@pytest.mark.slow
@pytest.mark.embedded
def test_deleted_row_of_a_retried_letter_would_return(store):
    piped(store, {"id": 1, "n": 1}, {"id": 2, "n": 2}, {"id": 3, "n": "x"})
    retry = store.create_pipe("table.dead", "table", on_error="rescue")
    store.run_pipes()
    for name in (retry.name, "table"):
        store.delete_pipe(name)
    store.delete_rows("table", "id = 3")
    store.create_pipe("orders", "table", start="latest", on_error="rescue")
    needs_consent(store)
    assert column(store) == [1, 2, 3]
