"""After a kill, repair or restore, a correction's bitmaps are right or absent."""

import itertools

import pytest

import jjq
from jjq import recovery
from jjq.engine.maintenance.run import Maintenance
from jjq.plans import tally
from jjq.storage.upkeep import STAGED_US
from tests.crash.powercut import Chance, Recorder, after_power_cut, make
from tests.support.bitmaps import changed_offsets, stored_block_count
from tests.support.continued_topics import before_swap
from tests.support.crashes import copy_store, dies
from tests.support.kept_segments import ROWS, contents, load
from tests.support.tiers import by_tier

__all__ = ["before_swap"]
CHANGES = [(0, 1), (0, ROWS + 1)], []


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(tally, "_REQUEST_BYTES", 1)  # each block has its own transaction
    with jjq.open(tmp_path / "disk" / "store", maintenance=False) as store:
        load(store, 2)
    return tmp_path / "disk" / "store"


def correct(path):
    with jjq.open(path, maintenance=False) as store:
        store.delete_rows("t", "n = 1")


def stored_changes(path):
    with jjq.open(path, read_only=True) as store:
        return changed_offsets(store.topic("t"))


def repair(path, pattern="catalog.db*"):
    for file in path.glob(pattern):
        file.unlink()
    assert recovery.repair(path).rebuilt


@pytest.mark.slow
def test_killed_correction_has_all_bitmaps_or_leaves_none(path, tmp_path):
    for number in itertools.count(1, by_tier(default=11, full=1)):
        copy = copy_store(path, tmp_path / str(number))
        died = dies(lambda copy=copy: correct(copy), number)
        with jjq.open(copy, maintenance=False) as store:
            is_corrected = len(contents(store)) < 2 * ROWS
            assert changed_offsets(store.topic("t")) == (CHANGES if is_corrected else None), number
            draft_ids = [draft["id"] for draft in store.topic("t").describe().get("drafts", ())]
            with Maintenance(store.context, now=store.backend.now_us() + 2 * STAGED_US, grace_us=0) as later:
                later.run()
            assert not any(stored_block_count(store, draft_id) for draft_id in draft_ids), number
        if not died:
            assert is_corrected
            return


def test_bitmaps_survive_a_power_cut_after_the_correction(path, tmp_path):
    with Recorder(path.parent) as disk, jjq.open(path, maintenance=False) as store:
        store.delete_rows("t", "n = 1")
        events, disk.on = list(disk.events), False
    make(after_power_cut(events, Chance()), tmp_path / "after")
    assert stored_changes(tmp_path / "after" / "store") == CHANGES


def back_up_catalog(store):
    store.context.catalog.backup(store.path / "catalog.backup.db")


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before", "during", "after", "never"])
def test_repair_keeps_the_bitmaps_only_from_a_backup_after_the_swap(path, before_swap, moment):
    (path / "catalog.backup.db").unlink()
    with jjq.open(path, maintenance=False) as store:
        if moment == "before":
            back_up_catalog(store)
        if moment == "during":
            before_swap(lambda: back_up_catalog(store))
        store.delete_rows("t", "n = 1")
        if moment == "after":
            back_up_catalog(store)
    repair(path)
    assert stored_changes(path) == (CHANGES if moment == "after" else None)


def test_repair_drops_the_bitmaps_of_an_erased_topic(path):
    correct(path)
    (path / "catalog.backup.db").unlink()
    with jjq.open(path, maintenance=False) as store:
        back_up_catalog(store)
        store.erase_replaced("t")
    repair(path)
    assert stored_changes(path) is None


def test_backup_and_its_restore_keep_the_bitmaps(path, tmp_path):
    correct(path)
    with jjq.open(path, maintenance=False) as store:
        recovery.backup(store, tmp_path / "backup")
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert stored_changes(tmp_path / "backup") == stored_changes(tmp_path / "restored") == CHANGES
