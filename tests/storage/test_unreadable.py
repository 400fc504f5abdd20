"""A file or directory that cannot be read is reported with its cause, and never treated as missing or damaged."""

import errno
import json
import os
import shutil
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import migration, recovery
from jjq.base import filesystem
from jjq.cli import main
from jjq.loading.ledger import ConventionLedger
from jjq.loading.options import InputError
from jjq.server.auth.tokens import TokenFile
from tests.support.stores import assert_intact, roll, tables
from tests.support.unreadable import denied, failing

ROWS = pa.table({"id": [1, 2, 3]})
# The first path that matches each pattern becomes unreadable. `{t}` is the directory of the topic `t`.
TARGETS = [
    *("..", ".", "jjq.json", "catalog.db", "store.lock", "tokens.json", "topics", "links", "quarantine"),
    *("{t}", "{t}/topic.json", "{t}/0", "{t}/0/*.arrow", "{t}/0/*.json", "{t}/0/*.arrows", "{t}/0/*.index"),
    *("objects", "objects/??", "objects/??/" + "?" * 64, "{deleted}", "{deleted}/0", "{deleted}/topic.json"),
]
FAULTS = pytest.mark.parametrize("fault", [denied, failing])


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """A store with each kind of file, the directories of its topics, and its rows."""
    path = tmp_path_factory.mktemp("unreadable") / "store"
    with jjq.open(path, maintenance=False) as store:
        topic = store.create_topic("t", schema=ROWS.schema)
        topic.push_table(ROWS)
        roll(store, "t")
        store.maintain(grace_us=0)
        topic.push_table(ROWS)
        store.create_topic("files").push_file(bytes(2 << 20))
        deleted = store.create_topic("deleted")
        deleted.push(b"a")
        store.delete_topic("deleted")
        expected = read_topics(store)
    TokenFile(path / "tokens.json").create("reader", read=["*"])
    return path, {"t": f"topics/{topic.id}", "deleted": f"topics/{deleted.id}"}, expected


@pytest.fixture
def root(template, tmp_path):
    return Path(shutil.copytree(template[0], tmp_path / "parent" / "store"))


def find(template, root, pattern):
    return (
        Path(os.path.normpath(root / pattern))
        if pattern in (".", "..")
        else min(root.glob(pattern.format(**template[1])))
    )


def read_topics(store):
    return {topic.name: topic.read().read_all() for topic in store.topics()}


def read_files(store):
    (item,) = store.list_objects()
    store.open_object(f"sha256:{item.hash}").close()


def maintain(store):
    return store.maintain(grace_us=0).errors


def verify(store):
    assert not (problems := store.verify().problems), problems[0].message


def stats(store):
    return [damage["error"] for damage in store.stats()["damaged"]]


def consume(store):
    with store.channel("t", "c", create=True), store.create_subscriber("t", "s") as subscriber:
        subscriber.poll()


def create_and_delete(store):
    store.create_topic("new").push(b"a")
    store.delete_topic("new")


def correct(store):
    store.topic("t").describe()
    store.topic("t").segments()
    store.delete_rows("t", "id = 7")
    store.overwrite_topic("t", store.topic("t").read().read_all())
    store.revert_topic("t")


def archive(store):
    store.set_cold_store(store.path.parent.with_name("cold"))
    return maintain(store)


ON_OPEN_STORE = {
    "read": lambda store: tables(store) and read_files(store),
    "push file": lambda store: store.topic("files").push_file(bytes(2 << 20)) and None,
    "vacuum": lambda store: store.vacuum("t", 0) and None,
    "pubsub": lambda store: store.publish("news", b"a") and None,
    **{call.__name__: call for call in (maintain, verify, stats, consume, create_and_delete, correct, archive)},
}


def open_store(root):
    with jjq.open(root, maintenance=False) as store:
        tables(store)


def verify_path(root):
    assert not (problems := recovery.verify(root).problems), problems[0].message


def repair(root):
    report = recovery.repair(root)
    assert (report.rebuilt, report.quarantined, report.gone) == (None, [], [])


def back_up(root):
    recovery.backup(root, root.parent.with_name("backup"))


def add_token(root):
    TokenFile(root / "tokens.json").create("writer", write=["*"])


ON_PATH = {call.__name__: call for call in (open_store, verify_path, repair, back_up, add_token)}


def assert_names_cause(code, call, *arguments):
    """Run a call that may not need the unreadable path. If it fails or lists errors, they must state the cause."""
    try:
        messages = call(*arguments) or []
    except jjq.StoreError as error:
        if error.details["errno"] != code:
            raise
        messages = [error.message]
    for message in messages:
        assert os.strerror(code) in message
        assert "jjq repair" not in message


def assert_unharmed(template, root):
    assert filesystem.entries(root / "quarantine") == []
    assert store_id(root) == store_id(template[0])
    assert "reader" in [token.name for token in TokenFile(root / "tokens.json").tokens()]
    with jjq.open(root, maintenance=False) as store:
        for name, expected in template[2].items():
            assert store.topic(name).read().read_all().slice(0, len(expected)) == expected
        read_files(store)
        assert maintain(store) == []
        assert assert_intact(store).unknown == []
    assert not (root / template[1]["deleted"]).exists()


def store_id(root):
    return json.loads((root / "jjq.json").read_text())["id"]


@pytest.mark.sampled(120, fast=12, each="call")
@FAULTS
@pytest.mark.parametrize("pattern", TARGETS)
@pytest.mark.parametrize("call", ON_PATH)
def test_call_on_a_path_names_the_cause_and_harms_nothing(template, root, call, pattern, fault):
    with fault(find(template, root, pattern)) as code:
        assert_names_cause(code, ON_PATH[call], root)
    assert_unharmed(template, root)


@pytest.mark.sampled(120, fast=12, each="call")
@FAULTS
@pytest.mark.parametrize("pattern", TARGETS)
@pytest.mark.parametrize("call", ON_OPEN_STORE)
def test_open_store_names_the_cause_and_harms_nothing(template, root, call, pattern, fault):
    with jjq.open(root, maintenance=False) as store, fault(find(template, root, pattern)) as code:
        assert_names_cause(code, ON_OPEN_STORE[call], store)
    assert_unharmed(template, root)


@pytest.mark.sampled(40, fast=4, each="call")
@FAULTS
@pytest.mark.parametrize("pattern", [*TARGETS[1:4], *TARGETS[5:7], *TARGETS[9:15], *TARGETS[16:19], "backup.json"])
@pytest.mark.parametrize("call", ["update", "restore"])
def test_unreadable_backup_is_neither_replaced_nor_restored_in_part(template, root, tmp_path, call, pattern, fault):
    backup = tmp_path / "backup"
    restored = tmp_path / "restored"
    recovery.backup(root, backup)

    def run():
        if call == "update":
            recovery.backup(root, backup, check=True)
        else:
            recovery.restore_backup(backup, restored)

    with fault(find(template, backup, pattern)) as code:
        assert_names_cause(code, run)
    if not (restored / "jjq.json").exists():
        recovery.restore_backup(backup, restored)
    assert_unharmed(template, restored)


@FAULTS
@pytest.mark.parametrize("pattern", [".", "jjq.json", "topics", "{t}/topic.json", "{t}/0/*.arrow"])
@pytest.mark.parametrize("call", [recovery.verify, recovery.repair])
def test_verify_and_repair_refuse_to_judge_what_they_cannot_read(template, root, call, pattern, fault):
    with fault(find(template, root, pattern)) as code, pytest.raises(jjq.StoreError) as caught:
        call(root)
    assert caught.value.details["errno"] == code


@FAULTS
def test_rebuild_of_the_catalog_waits_for_an_unreadable_topic(template, root, fault):
    (root / "catalog.db").unlink()
    with fault(find(template, root, "{t}")) as code, pytest.raises(jjq.StoreError) as caught:
        recovery.repair(root)
    assert caught.value.details["errno"] == code
    assert recovery.repair(root).gone == []
    with jjq.open(root, maintenance=False) as store:
        assert read_topics(store) == template[2]


@FAULTS
@pytest.mark.parametrize("pattern", [".", "jjq.json"])
def test_migration_stops_before_it_connects(template, root, tmp_path, pattern, fault):
    url = f"postgresql:///jjq?host={tmp_path}"
    with fault(find(template, root, pattern)) as code, pytest.raises(jjq.StoreError) as caught:
        migration.migrate(root, url, data=tmp_path / "data")
    assert caught.value.details["errno"] == code


@FAULTS
@pytest.mark.parametrize("call", ["create", "restore", "export"])
def test_nothing_is_created_in_an_unreadable_directory(root, tmp_path, call, fault):
    target = tmp_path / "locked" / "new"
    target.parent.mkdir()
    recovery.backup(root, tmp_path / "backup")
    with jjq.open(root, maintenance=False) as store:
        calls = {
            "create": lambda: jjq.open(target),
            "restore": lambda: recovery.restore_backup(tmp_path / "backup", target),
            "export": lambda: store.export_delta("t", target),
        }
        with fault(target.parent) as code, pytest.raises(jjq.StoreError) as caught:
            calls[call]()
    assert caught.value.details["errno"] == code
    assert not target.exists()


def test_only_not_found_means_absent(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "1.json").touch()
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("a")
    assert filesystem.entries(tmp_path, "*/*.json") == [tmp_path / "a/1.json", tmp_path / "link/1.json"]
    assert list(filesystem.descendants(tmp_path)) == [tmp_path / name for name in ("a", "a/1.json", "file", "link")]
    checks = filesystem.exists, filesystem.is_dir, filesystem.is_file, filesystem.is_symlink, filesystem.entries
    for check in checks:
        assert not check(tmp_path / "missing")
        assert not check(tmp_path / "file" / "below")
        with denied(tmp_path / "a"), pytest.raises(PermissionError):
            check(tmp_path / "a" / "1.json")


@pytest.mark.parametrize("pattern", [".", "topics"])
def test_verify_command_states_the_permission(template, root, capsys, pattern):
    with denied(find(template, root, pattern)):
        code = main(["verify", "--store", str(root), "--json"])
    error = json.loads(capsys.readouterr().err)["error"]
    assert (code, error["code"]) == (1, "store_error")
    assert os.strerror(errno.EACCES) in error["message"]


@FAULTS
def test_unreadable_checkpoint_is_not_taken_for_a_remote_one(tmp_path, fault):
    (tmp_path / "checkpoint").mkdir()
    with fault(tmp_path) as code, pytest.raises(InputError, match=os.strerror(code)):
        ConventionLedger(tmp_path / "checkpoint", [])


def test_repair_succeeds_once_a_file_that_the_disk_has_lost_is_moved_out(template, root, tmp_path):
    path = find(template, root, "{t}/0/*.arrow")
    with failing(path), pytest.raises(jjq.StoreError) as caught:
        recovery.repair(root)
    assert str(path) in caught.value.message
    path.rename(tmp_path / "lost")
    assert [(loss.start, loss.end) for loss in recovery.repair(root).lost] == [(0, len(ROWS))]
    assert_intact(root)
