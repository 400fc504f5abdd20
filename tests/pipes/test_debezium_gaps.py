"""A Debezium pipe takes no unchanged value from a row that has missed a change."""

import shutil

import pytest

import jjq
from tests.support.debezium import UNCHANGED, table_of
from tests.support.pipes import follow, mirror, rows
from tests.support.registry import record, serialized


def with_gap(store, on_error, **options):
    table = table_of(store, **options)
    mirror(store, on_error=on_error)
    table.insert(id=1, n=1, note="old")
    table.update(id=1, n="odd", note="new")
    if on_error is None:
        follow(store, "odd")
    return table


def retry(store):
    store.create_pipe("orders.dead", "orders", on_error="rescue")
    store.run_pipes()


@pytest.mark.parametrize("is_one_batch", [True, False])
@pytest.mark.slow
def test_update_waits_for_the_retry_of_a_skipped_record(store, is_one_batch):
    table = with_gap(store, None)
    if not is_one_batch:
        store.run_pipes()
    table.update(id=1, n=3, note=UNCHANGED)
    assert store.run_pipes()[0].state == "stopped"
    retry(store)
    store.resume_pipe("orders")
    assert rows(store) == [(1, 3, "new", None)]


@pytest.mark.slow
def test_snapshot_replaces_a_skipped_record_that_was_discarded(store):
    table = with_gap(store, None)
    store.run_pipes()
    store.delete_topic("orders.dead")
    table.update(id=1, n=3, note=UNCHANGED)
    follow(store, "snapshot", on_error="dead_letter")
    table.emit("r", {"id": 1, "n": 3, "note": "new"})
    store.run_pipes()
    table.update(id=1, n=4, note=UNCHANGED)
    assert rows(store) == [(1, 4, "new")]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("on_error", [None, "dead_letter"])
@pytest.mark.parametrize("remedy", ["rebuild", "rescue", "retry"])
@pytest.mark.parametrize(("partitions", "flattened"), [(1, False), (3, False), (1, True), (1, "with positions")])
@pytest.mark.slow
def test_changed_key_takes_no_stale_value(store, on_error, remedy, partitions, flattened):
    table = with_gap(store, on_error, partitions=partitions, flattened=flattened)
    table.change_key({"id": 1}, id=2, n=3, note=UNCHANGED)
    assert store.run_pipes()[0].state == "stopped"
    if remedy == "rebuild":
        store.rebuild_pipe("orders", on_error="rescue")
    elif remedy == "rescue":
        follow(store, "rescue", on_error="rescue")
    else:
        follow(store, "placeholder")
        store.run_pipes()
        retry(store)
    is_known = remedy == "rebuild" or (remedy == "retry" and flattened is True)
    assert rows(store) == [(2, 3, "new", None) if is_known else (2, 3, None, '{"note":null}')]


@pytest.mark.embedded
def test_update_that_changes_the_key_follows_the_dead_letter(store):
    with_gap(store, "dead_letter").emit("u", {"id": 2, "n": 3, "note": UNCHANGED}, {"id": 1})
    assert rows(store) == [(1, 1, "old")]
    retry(store)
    assert rows(store) == [(2, 3, "new", None)]


def test_retry_takes_no_value_from_a_superseded_letter(store):
    table = with_gap(store, "dead_letter")
    table.update(id=1, n=2, note="newer")
    table.update(id=1, n="odd", note=UNCHANGED)
    store.run_pipes()
    retry(store)
    assert rows(store) == [(1, None, "newer", '{"n":"odd"}')]


@pytest.mark.slow
def test_avro_key_is_recognised_under_a_new_schema(store, registry):
    source = store.create_topic("events")
    mirror(store, registry=registry.url, on_error="dead_letter", schema={"id": int, "n": "int8"})
    for kind, n, note in (("int", 1, "old"), ("int", 999, "new"), ("long", 3, UNCHANGED)):
        value = record("Value", id=kind, n="int", note="string")
        keys = serialized(registry.url, record("Key", id=kind), [{"id": 1}], "events", "key")
        source.push_many(serialized(registry.url, value, [{"id": 1, "n": n, "note": note}], "events"), keys=keys)
        assert rows(store) == [(1, 1, "old")]
    retry(store)
    assert rows(store) == [(1, 3, "new", None)]


@pytest.mark.slow
def test_dead_letter_with_schema_ids_in_headers_holds_back_only_its_key(store, registry):
    source = store.create_topic("events")
    mirror(store, registry=registry.url, on_error="dead_letter", schema={"id": int, "n": "int8"})
    changes = (1, 1, "a"), (2, 1, "b"), (1, 999, "new"), (1, 3, UNCHANGED), (2, 3, UNCHANGED)
    events = [dict(zip(("id", "n", "note"), change, strict=True)) for change in changes]
    keys = serialized(registry.url, record("Key", id="int"), events, "events", "key")
    values = serialized(registry.url, record("Value", id="int", n="int", note="string"), events, "events")
    for key, value in zip(keys, values, strict=True):
        headers = {"__key_schema_id": b"\1" + key[:5].rjust(16, b"\0"), "__value_schema_id": value[:5]}
        source.push(value[5:], key=key[5:], headers=headers)
        store.run_pipes()
    assert rows(store) == [(1, 1, "a"), (2, 3, "b")]


def with_loss(store, **options):
    """The pipe has skipped the loss of an update of row 1."""
    table = table_of(store, **options)
    mirror(store, on_error="dead_letter")
    table.insert(id=1, n=1, note="old")
    store.run_pipes()
    table.update(id=1, n=2, note="new")
    table.topic.empty()
    follow(store, "lost")
    return table


@pytest.mark.slow
@pytest.mark.parametrize("flattened", [False, True])
@pytest.mark.parametrize("key", [1, 2], ids=["same key", "changed key"])
def test_no_value_is_taken_from_before_lost_records(store, flattened, key):
    table = with_loss(store, flattened=flattened)
    table.update(id=1, n=3, note=UNCHANGED) if key == 1 else table.change_key({"id": 1}, id=2, n=3, note=UNCHANGED)
    follow(store, "rescue", on_error="rescue")
    assert rows(store) == [(key, 3, None, '{"note":null}')]


@pytest.mark.embedded
@pytest.mark.parametrize("is_one_batch", [True, False])
@pytest.mark.slow
def test_row_from_after_lost_records_supplies_values(store, is_one_batch):
    table = with_loss(store, partitions=2)
    table.emit("r", {"id": 1, "n": 2, "note": "new"})
    if not is_one_batch:
        store.run_pipes()
    table.update(id=1, n=3, note=UNCHANGED)
    table.change_key({"id": 1}, id=2, n=4, note=UNCHANGED)
    assert rows(store) == [(2, 4, "new")]


@pytest.mark.embedded
def test_retry_takes_no_value_from_before_lost_records(store):
    with_loss(store).update(id=1, n="odd", note=UNCHANGED)
    store.run_pipes()
    retry(store)
    assert rows(store) == [(1, None, None, '{"note":null,"n":"odd"}')]


@pytest.mark.slow
def test_rows_from_before_a_power_cut_are_told_from_those_that_reuse_their_offsets(tmp_path, monkeypatch):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        table = table_of(store)
        table.insert(id=0, n=0, note="durable")
        [folder] = (each for each in (tmp_path / "store").rglob(table.topic.id) if each.is_dir())
        shutil.copytree(folder, tmp_path / "synced")
        for number in (1, 2):
            table.insert(id=number, n=0, note="old")
        mirror(store, on_error="rescue")
        store.run_pipes()
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "synced", folder)
    monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "next")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        table.topic = store.topic("events")
        follow(store, "lost")
        table.update(id=1, n=1, note="new")
        store.run_pipes()
        for number in (1, 2):
            table.update(id=number, n=2, note=UNCHANGED)
        assert rows(store)[1:] == [(1, 2, "new", None), (2, 2, None, '{"note":null}')]
        with pytest.raises(jjq.DataLoss):
            store.rebuild_pipe("orders")
