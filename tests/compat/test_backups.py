"""Backups that a release made, and the stores that it restored, keep working."""

import pytest

import jjq
from jjq import recovery
from tests.compat.harness import V0_5, since
from tests.support.cold import values
from tests.support.stores import assert_intact


@pytest.fixture(params=since(V0_5), ids=str)
def directory(request, tmp_path):
    return request.param.unpack("backups", tmp_path)


def records(path):
    with jjq.open(path, read_only=True) as store:
        assert assert_intact(store).unknown == []
        return values(store.topic("log"))


@pytest.mark.parametrize(
    ("source", "added"), [("store", [b"after the backup"]), ("restored", [b"after the restore"]), ("unused", [])]
)
def test_released_backup_is_updated_from_its_store_or_a_restored_one(directory, source, added):
    with jjq.open(directory / source, maintenance=False) as store:
        store.topic("log").push(b"new")
        recovery.backup(store, directory / "backup")
    assert records(directory / "backup") == [b"first", b"second", *added, b"new"]


def test_released_backup_is_restored_by_backing_it_up(directory):
    recovery.backup(directory / "backup", directory / "new")
    assert records(directory / "new") == [b"first", b"second"]
    with jjq.open(directory / "new", maintenance=False) as store:
        with store.open_object(store.subscriber("reader").pop()) as stream:
            assert stream.read() == b"content"
        assert store.topic("log").push(b"new").offset == 2
