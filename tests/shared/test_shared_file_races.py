"""A correction names an object while another process removes the segment that has it."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.catalog import history
from jjq.engine.maintenance.run import Maintenance
from tests.support.cold import maintain
from tests.support.kept_segments import ROWS
from tests.support.shared_files import (
    ALL_ROWS,
    CORRECTED_ROWS,
    CORRECTION,
    DAYS,
    KINDS_WITH_BUCKET,
    assert_only_current_files_remain,
    new_location,
    rows,
)
from tests.support.stores import assert_intact

__all__ = ["new_location"]

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", KINDS_WITH_BUCKET)]
before_and_after_naming = pytest.mark.parametrize("moment", ["before naming", "after naming"])


@pytest.fixture
def stores(new_location):
    location = new_location()
    with jjq.open(location, maintenance=False) as store, jjq.open(location, maintenance=False) as other:
        yield store, other


def interfere(monkeypatch, store, moment, change):
    """Calls `change` once, when `store` has chosen the files to reuse, or has named them but not yet committed them."""
    copier = store.context.storage.copier
    copy = copier.copy
    pending_changes = [change]

    def copy_and_change(source_id, files):
        is_due = bool(files and pending_changes)
        if is_due and moment == "before naming":
            pending_changes.pop()()
        copies = copy(source_id, files)
        if is_due and moment == "after naming":
            pending_changes.pop()()
        return copies

    monkeypatch.setattr(copier, "copy", copy_and_change)
    return pending_changes


def collect(store):
    """Deletes all dead objects. Maintenance may report that it must keep some."""
    store.maintain(grace_us=0)
    store.context.cold.collect(store.context.now_us(), sidecars=True)


@pytest.mark.sampled(1)
@before_and_after_naming
def test_correction_survives_a_merge_of_the_segments_that_it_reuses(stores, monkeypatch, moment):
    store, other = stores
    other.alter_topic("t", segment_bytes=1 << 20)

    def merge():
        with Maintenance(other.context, grace_us=0, optimized_id=other.topic("t").id) as maintenance:
            maintenance.run()
        assert (maintenance.report.compacted, maintenance.report.compacted_into) == (DAYS, 1)
        collect(other)

    pending_changes = interfere(monkeypatch, store, moment, merge)
    assert store.delete_rows("t", CORRECTION) == 1
    assert (pending_changes, rows(store)) == ([], CORRECTED_ROWS)
    assert_only_current_files_remain(store, CORRECTED_ROWS)


@pytest.mark.sampled(1)
@before_and_after_naming
def test_correction_survives_the_expiry_of_a_segment_that_it_reuses(stores, monkeypatch, moment):
    store, other = stores
    other.alter_topic("t", retention_segments=DAYS - 1)
    monkeypatch.setattr(history, "RETENTION_WAITS_US", -1)  # as if the correction had taken very long

    def expire():
        with Maintenance(other.context, grace_us=0) as maintenance:
            assert maintenance.expire(other.topic("t").row) == 1
        collect(other)

    pending_changes = interfere(monkeypatch, store, moment, expire)
    try:
        store.delete_rows("t", CORRECTION)
    except jjq.CommitConflict:  # it had neither named nor read the segment
        store.delete_rows("t", CORRECTION)
    assert pending_changes == []
    assert_intact(store)
    store.alter_topic("t", retention_segments=None)
    assert rows(store) in (CORRECTED_ROWS, CORRECTED_ROWS[ROWS:])  # the copy may still have the expired day
    assert_only_current_files_remain(store, rows(store))


@pytest.mark.sampled(1)
@before_and_after_naming
def test_revert_changes_nothing_if_the_replaced_topic_is_erased(stores, monkeypatch, moment):
    store, other = stores
    store.delete_rows("t", CORRECTION)
    maintain(store)

    def erase():
        other.erase_replaced("t")
        collect(other)

    interfere(monkeypatch, store, moment, erase)
    with pytest.raises(jjq.CommitConflict):
        store.revert_topic("t")
    assert_only_current_files_remain(store, CORRECTED_ROWS)


@pytest.mark.sampled(2)
@before_and_after_naming
def test_correction_does_not_bring_back_a_file_that_was_redacted_meanwhile(stores, monkeypatch, moment):
    store, other = stores

    def redact():
        other.redact("t", "day = 2 AND n = 7", columns=["n"])
        collect(other)

    interfere(monkeypatch, store, moment, redact)
    with pytest.raises((jjq.CommitConflict, jjq.StagedFileMissing)):  # redaction deletes the draft
        store.delete_rows("t", CORRECTION)
    store.delete_rows("t", CORRECTION)
    assert_only_current_files_remain(store, [(2, None) if row == (2, 7) else row for row in CORRECTED_ROWS])


@pytest.mark.sampled(1)
def test_corrections_lose_nothing_beside_maintenance_without_grace(stores):
    store, other = stores
    stop = threading.Event()

    def maintain_until_stopped():
        while not stop.is_set():
            other.maintain(grace_us=0)

    deleted_rows = [(number % DAYS, number) for number in range(8)]
    with ThreadPoolExecutor(1) as pool:
        maintenance = pool.submit(maintain_until_stopped)
        try:
            for day, number in deleted_rows:
                assert store.delete_rows("t", f"day = {day} AND n = {number}") == 1
                store.erase_replaced("t")
        finally:
            stop.set()
        maintenance.result()
    assert_only_current_files_remain(store, [row for row in ALL_ROWS if row not in deleted_rows])
