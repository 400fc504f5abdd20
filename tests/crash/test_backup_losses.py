"""A backup keeps the records that its store lost by accident, and follows deliberate deletions."""

import shutil

import pyarrow as pa
import pytest

import jjq
from jjq.recovery import backup, repair, restore_backup
from jjq.recovery import restore as restore_cold
from tests.crash.losing import lose_catalog
from tests.support.cold import maintain
from tests.support.stores import assert_intact, flip, paths, tables
from tests.support.tables import pass_history


@pytest.fixture
def path(place):
    load(place / "store")
    return place / "store"


@pytest.fixture
def copy(place):
    return place / "copy"


def load(path, name="t"):
    """Commits a file with 1,000 rows."""
    with jjq.open(path, maintenance=False) as store, store.stage() as stage:
        stage.write(store.create_topic(name, schema={"n": int}, exist_ok=True), pa.table({"n": range(1000)}))
        store.commit(stage.finish())


def records(path):
    with jjq.open(path, read_only=True) as store:
        assert_intact(store)
        return tables(store)


def go_back(path, older, restore=restore_backup):
    shutil.rmtree(path)
    restore(older, path)


def refused_range(path, copy):
    """Also checks that the backup is kept, and that the loss has to be accepted only once."""
    before = records(copy)
    for _ in range(2):
        with pytest.raises(jjq.DataLoss) as raised:
            backup(path, copy)
    assert records(copy) == before
    backup(path, copy, accept_loss=True)
    assert backup(path, copy).copied == 0
    return raised.value.topic, raised.value.asked, raised.value.earliest


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("catalog", ["intact", "lost before", "lost after"])
@pytest.mark.parametrize("number", range(3))
def test_records_that_a_repair_gave_up_are_kept(path, copy, number, catalog):
    load(path)
    load(path)
    backup(path, copy)
    with jjq.open(path, read_only=True) as store:
        file = path / store.topic("t").segments()[number].path
    file.write_bytes(bytes(100))
    if catalog == "lost before":
        lose_catalog(path)
    repair(path)
    if catalog == "lost after":
        lose_catalog(path)
        repair(path)
    assert refused_range(path, copy) == ("t", number * 1000, (number + 1) * 1000)


@pytest.mark.slow
def test_rows_that_a_damaged_base_lost_are_kept(place, copy):
    with jjq.open(path := place / "keyed", maintenance=False) as store:
        store.create_topic("t", schema={"n": int}, key="n", history="1 day", compression=None).push_table(
            pa.table({"n": range(1000)})
        )
        backup(store, copy)
        pass_history(store)
        maintain(store)
        backup(store, copy)
    (base,) = paths(path, "*.arrow")
    flip(base, base.stat().st_size // 2)
    assert repair(path).gone
    assert refused_range(path, copy) == ("t", 0, 1000)


@pytest.mark.slow
def test_topic_that_was_lost_with_the_catalog_is_kept(path, copy):
    (directory,) = (path / "topics").iterdir()
    load(path, "other")
    backup(path, copy)
    shutil.rmtree(directory)
    lose_catalog(path)
    repair(path)
    assert refused_range(path, copy) == ("t", 0, 1000)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("later_loads", [0, 2])
@pytest.mark.parametrize("restore", [restore_backup, shutil.copytree])
@pytest.mark.parametrize("lost", [("t", 1000, 2000), ("new", 0, 1000)])
@pytest.mark.slow
def test_records_that_are_newer_than_a_restored_backup_are_kept(path, copy, place, lost, restore, later_loads):
    backup(path, place / "older")
    load(path, lost[0])
    backup(path, copy)
    go_back(path, place / "older", restore)
    for _ in range(later_loads):
        load(path, lost[0])
    assert refused_range(path, copy) == lost
    assert records(copy) == records(path)


@pytest.mark.parametrize("lost", [("t", 1000, 2000), ("new", 0, 1000)])
@pytest.mark.slow
def test_records_written_between_two_restores_of_one_backup_are_kept(path, copy, place, lost):
    backup(path, place / "older")
    go_back(path, place / "older")
    load(path, lost[0])
    backup(path, copy)
    go_back(path, place / "older")
    load(path)
    assert refused_range(path, copy) == lost


@pytest.mark.parametrize("accident", ["repair", "restore", "cold restore"])
@pytest.mark.slow
def test_correction_does_not_hide_an_earlier_loss(path, copy, place, accident):
    if accident == "cold restore":
        with jjq.open(path, maintenance=False) as store:
            store.set_cold_store(place / "bucket")
            maintain(store)
    backup(path, place / "older")
    saved = paths(path, "*.arrow")
    load(path)
    backup(path, copy)
    if accident == "repair":
        (new,) = set(paths(path, "*.arrow")) - set(saved)
        new.write_bytes(bytes(100))
        repair(path)
    elif accident == "restore":
        go_back(path, place / "older")
    else:
        go_back(path, place / "bucket", restore_cold)
    with jjq.open(path, maintenance=False) as store:
        store.overwrite_topic("t", store.topic("t").read(end={0: 1000}).read_all())
        store.erase_replaced("t")
    backup(path, place / "older")
    assert refused_range(path, copy) == ("t", 1000, 2000)


@pytest.mark.slow
def test_topic_that_a_restore_turned_back_into_a_draft_is_kept(path, copy, place):
    with jjq.open(path, maintenance=False) as store:
        (draft := store.draft_topic("t", mode="overwrite")).push({"n": 1})
        backup(store, place / "older")
        store.swap_topic(draft)
    backup(path, copy)
    go_back(path, place / "older")
    assert refused_range(path, copy) == ("t", 1000, 1001)


@pytest.mark.slow
def test_large_object_that_was_lost_with_the_catalog_is_kept(path, copy):
    with jjq.open(path, maintenance=False) as store:
        topic = store.create_topic("files")
        for data in (b"trimmed", b"lost"):
            topic.push_file(data)
        backup(store, copy)
    shutil.rmtree(path / "objects")
    lose_catalog(path)
    repair(path)
    with jjq.open(path, maintenance=False) as store:
        store.topic("files").trim(1)
    assert refused_range(path, copy) == ("files", 1, 2)


def test_cold_restore_accepts_the_root_of_a_new_disk(path, place):
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store(place / "bucket")
        maintain(store)
    (place / "disk" / "lost+found").mkdir(mode=0, parents=True)
    restore_cold(place / "bucket", place / "disk")
    (place / "disk" / "lost+found").rmdir()
    assert records(place / "disk") == records(path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("earlier", ["nothing", "restore", "rebuild"])
@pytest.mark.slow
def test_deliberate_deletions_reach_every_backup(path, copy, place, earlier):
    for name in ("deleted", "emptied", "expired", "replaced", "reverted"):
        load(path, name)
    for target in (place / "older", copy):
        backup(path, target)
    if earlier == "restore":
        go_back(path, copy)
    elif earlier == "rebuild":
        lose_catalog(path)
        repair(path)
    with jjq.open(path, maintenance=False) as store:
        store.topic("t").trim(500)
        store.delete_topic("deleted")
        store.empty_topic("emptied")
        store.alter_topic("expired", retention="1 ms")
        for name in ("replaced", "reverted"):
            store.swap_topic(store.draft_topic(name, mode="overwrite"))
        store.erase_replaced("replaced")
        store.revert_topic("reverted")
        assert maintain(store).expired_records == 1000
    for target in (place / "older", copy):
        backup(path, target)
        assert records(target) == records(path)


def test_loss_of_records_that_the_backup_never_had_does_not_stop_it(path, copy):
    backup(path, copy)
    saved = paths(path, "*.arrow")
    load(path)
    (new,) = set(paths(path, "*.arrow")) - set(saved)
    new.unlink()
    assert repair(path).lost
    load(path)
    assert backup(path, copy).copied == 1


def test_damaged_provenance_stops_neither_repair_nor_backup(path, copy, place):
    backup(path, copy)
    spare = copy / "catalog.backup.db"
    spare.write_bytes(spare.read_bytes().replace(b'[["copied"', b'[?"copied"').replace(b'{"topics/', b'?"topics/'))
    (copy / "catalog.db").unlink()
    assert repair(copy).rebuilt
    backup(copy, place / "next")
    assert records(place / "next") == records(path)


@pytest.mark.slow
@pytest.mark.parametrize("added", ["topic", "partition"])
def test_reversed_backup_keeps_what_a_restored_store_added_without_records(path, copy, added):
    backup(path, copy)
    go_back(path, copy)
    with jjq.open(path, maintenance=False) as store:
        name = (
            store.create_topic("new", partitions=2) if added == "topic" else store.alter_topic("t", partitions=2)
        ).name
    with pytest.raises(jjq.InvalidArgument):
        backup(copy, path)
    with jjq.open(path, read_only=True) as store:
        assert len(store.topic(name).offsets()) == 2
    backup(path, copy)
    assert records(copy) == records(path)
