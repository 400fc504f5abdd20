"""A directory of an earlier release keeps its format while it is read, and its first write raises it."""

import contextlib
import itertools
import json
import queue
import shutil
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq import migration, recovery
from jjq.api.jobs import QuerySource
from jjq.catalog.transactions import TransactionRow
from jjq.directory import storage
from jjq.engine.maintenance import scheduler
from jjq.server.kafka.transactions.transaction import Transaction
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.compat.earlier_release import (
    FILL,
    assert_release_continues,
    open_in,
    read_everything,
    refusal_of,
    run_reading_commands,
)
from tests.compat.harness import RELEASES, V0_1, V0_17, V0_18, run_cli
from tests.support.cold import values
from tests.support.crashes import copy_store, dies, elsewhere
from tests.support.shared import wait_until
from tests.support.stores import assert_intact

EARLIER_RELEASES = [release for release in RELEASES if release <= V0_18]  # those with an earlier format
FIXTURES = [
    pytest.param(release, name, id=f"{release}-{name}")
    for release in EARLIER_RELEASES
    for name in sorted(path.name.removesuffix(".tar.xz") for path in release.recorded.glob("*.tar.xz"))
    if "shared" not in name and name not in ("packed_store", "cold_store")
]
WRITES = {
    "push": lambda store: store.topic("log").push(b"c"),
    "push_table": lambda store: store.topic("users").push_table(pa.table({"id": [3]})),
    "push_file": lambda store: store.topic("log").push_file(b"content"),
    "create_topic": lambda store: store.create_topic("new"),
    "delete_rows": lambda store: store.delete_rows("users", "id = 1"),
    "pause": lambda store: store.topic("log").pause(),
    "pop": lambda store: store.subscriber("reader").pop(),
    "receive": lambda store: store.channel("log", "workers").receive(1),
    "create_view": lambda store: store.backend.views().put("v", {}, "create"),
    "maintain": lambda store: store.maintain(),
    "set_cold_store": lambda store: store.set_cold_store(store.path.with_name("bucket")),
}


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    path = tmp_path_factory.mktemp("formats") / "store"
    V0_18.python("-c", FILL, path)
    return path


@pytest.fixture(scope="module")
def released_with_format_1(tmp_path_factory):
    path = tmp_path_factory.mktemp("formats") / "store"
    V0_17.python("-c", FILL, path)
    return path


@pytest.fixture
def oldest_path(released_with_format_1, tmp_path):
    return copy_store(released_with_format_1, tmp_path / "oldest")


@pytest.fixture
def path(released, tmp_path):
    return copy_store(released, tmp_path / "store")


@pytest.fixture
def turns(monkeypatch):
    """Speeds up background maintenance, and queues whether it ran each time."""
    results = queue.SimpleQueue()
    run_if_due = scheduler.MaintenanceScheduler.run_if_due
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.02)
    monkeypatch.setattr(scheduler.MaintenanceScheduler, "run_if_due", lambda *args: results.put(run_if_due(*args)))
    return results


def format_of(path):
    return json.loads((path / "jjq.json").read_text())["format"]


def files_of(path):
    """The contents of a store, without the files that SQLite and the locks need in order to open it."""
    is_temporary = ("-shm", "-wal", ".lock", "/lock", "/waiting", "/ring")
    files = [file for file in path.rglob("*") if file.is_file() and not str(file).endswith(is_temporary)]
    return {file.relative_to(path): file.read_bytes() for file in files}


def rows_of(store):
    metadata = ["_partition", "_offset", "_timestamp", "_key", "_headers"]
    return {topic.name: repr(topic.read(metadata=metadata).read_all().to_pylist()) for topic in store.topics()}


def test_release_continues_after_reads_and_a_backup(path, tmp_path, turns):
    with jjq.open(path) as store:
        read_everything(store)
        assert [turns.get(timeout=60) for _ in range(3)] == [False] * 3
        recovery.backup(store, tmp_path / "backup")
    with jjq.open(path, read_only=True) as store, pytest.raises(jjq.StoreReadOnly):
        store.topic("log").push(b"c")
    run_reading_commands(path, tmp_path)
    assert (format_of(path), format_of(tmp_path / "backup")) == (3, 4)
    assert_release_continues(path)


def test_release_with_format_1_continues_after_reads(oldest_path):
    with jjq.open(oldest_path) as store:
        read_everything(store)
    assert format_of(oldest_path) == 1
    assert_release_continues(oldest_path, V0_17)


def test_release_continues_after_the_reports_of_a_stream(path):
    with jjq.open(path, maintenance=False) as store:
        jobs = store.backend.jobs()
        jobs.clear_failure("query", None)
        jobs.record_progress("query", "checkpoint", ["{}"])
        jobs.record_failure("query", "checkpoint", ["-"], None)
        jobs.set_failed_start(QuerySource("job", "log", None), "query", "{}")
    assert format_of(path) == 3
    assert_release_continues(path)


@pytest.mark.slow
def test_release_continues_after_a_delta_export(path, tmp_path):
    with jjq.open(path) as store:
        store.export_delta("users", tmp_path / "delta")
    assert format_of(path) == 3
    assert_release_continues(path)


@pytest.mark.slow
def test_broker_raises_the_format_and_maintains_only_after_a_write(path, turns):
    broker = Broker(ServerSettings(store=path, flight_port=0, http_port=0, kafka_port=0))
    addresses = broker.start()
    try:
        with jjq.connect(addresses.flight) as store:
            read_everything(store)
            assert [turns.get(timeout=60) for _ in range(3)] == [False] * 3
            assert format_of(path) == 3
            store.topic("log").push(b"c")
            assert format_of(path) == 4
            wait_until(lambda: turns.get(timeout=60))
    finally:
        broker.stop()


def test_background_maintenance_starts_after_another_handle_has_written(path, turns):
    with jjq.open(path), jjq.open(path, maintenance=False) as writer:
        writer.topic("log").push(b"c")
        wait_until(lambda: turns.get(timeout=60))


def test_recovery_after_a_reboot_keeps_the_format_until_the_next_push(path, monkeypatch):
    V0_18.python("-c", "import sys, jjq; jjq.open(sys.argv[1]).create_topic('news', ephemeral=True).push(b'x')", path)
    monkeypatch.setattr(storage, "boot_id", lambda: "another boot")
    with jjq.open(path, maintenance=False) as store:
        read_everything(store)
        assert format_of(path) == 3
        assert store.topic("log").push(b"c").offset == 2
        assert format_of(path) == 4


@pytest.mark.parametrize("name", WRITES)
def test_first_write_raises_the_format_beside_other_handles(path, name):
    with jjq.open(path, read_only=True) as reader, jjq.open(path) as idle, jjq.open(path) as store:
        read_everything(store)
        WRITES[name](store)
        assert format_of(path) == 4
        offset = idle.topic("log").push(b"last").offset
        assert values(reader.topic("log"))[offset:] == [b"last"]


def test_handles_open_and_write_at_once(path):
    def push(number):
        with jjq.open(path, maintenance=False) as store:
            return store.topic("log").push(b"%d" % number).offset

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(push, range(16))) == list(range(2, 18))


def test_forked_child_raises_the_format_beside_its_parent(path):
    with jjq.open(path, maintenance=False) as store:
        elsewhere(lambda: store.topic("log").push(b"c"))
        assert (format_of(path), store.topic("log").push(b"d").offset) == (4, 3)


@pytest.mark.parametrize(
    ("release", "stored_format"),
    [(V0_18, 3), (V0_18, 1), *(pytest.param(release, 1, marks=pytest.mark.slow) for release in (V0_17, V0_1))],
    ids=str,
)
def test_writes_are_refused_while_a_release_has_the_store_open(request, release, stored_format):
    """On format 1, release 0.18.0 holds another lock, and keeps it when its own push raises the format to 3."""
    path = request.getfixturevalue("oldest_path" if stored_format == 1 else "path")
    with jjq.open(path, maintenance=False) as store:
        read_everything(store)
        with open_in(release, path) as (_, evaluate):
            before = files_of(path)
            for write in WRITES.values():
                with pytest.raises(jjq.StoreFormat):
                    write(store)
            assert files_of(path) == before
            read_everything(store)
            assert evaluate("store.topic('log').push(b'c').offset") == "2"
            with pytest.raises(jjq.StoreFormat):
                store.topic("log").push(b"d")
        assert store.topic("log").push(b"d").offset == 3
        assert format_of(path) == 4


def test_repair_waits_for_the_release_on_an_earlier_format(oldest_path):
    with open_in(V0_18, oldest_path), pytest.raises(jjq.StoreError):
        recovery.repair(oldest_path)
    assert format_of(oldest_path) == 1


def test_copy_without_its_empty_directories_is_locked_too(path):
    shutil.rmtree(path / "links")
    with jjq.open(path, maintenance=False), pytest.raises(jjq.StoreError):
        recovery.repair(path)


@pytest.mark.parametrize(
    "release",
    [V0_18, V0_17, *(pytest.param(each, marks=pytest.mark.exhaustive) for each in EARLIER_RELEASES[:-2])],
    ids=str,
)
def test_release_refuses_the_raised_store_and_changes_nothing(path, release):
    assert migration.upgrade(path) == (3, 4)
    before = files_of(path)
    calls = [f"jjq.open({str(path)!r})", f"jjq.open({str(path)!r}, read_only=True)"]
    if release != V0_1:
        calls += [f"import_module('jjq.recovery').{name}({str(path)!r})" for name in ("repair", "verify")]
    assert refusal_of(release, *calls) == ["store_format"] * len(calls)
    assert files_of(path) == before


def test_command_raises_the_format_once_confirmed(path):
    assert run_cli(["upgrade", "--store", str(path)]).code == 2
    for before in (3, 4):
        result = run_cli(["upgrade", "--store", str(path), "--yes", "--json"])
        assert json.loads(result.stdout) == {"previous_format": before, "format": 4}


def test_repair_waits_for_a_handle_from_before_the_upgrade(path):
    with jjq.open(path, read_only=True):
        for expected_format in (3, 4):
            with pytest.raises(jjq.StoreError):
                recovery.repair(path)
            assert format_of(path) == expected_format
            migration.upgrade(path)
    assert recovery.repair(path).lost == []


def test_repair_raises_the_format(path):
    recovery.repair(path)
    assert format_of(path) == 4


def test_release_refuses_a_new_backup_and_cold_store(path, tmp_path):
    backup, bucket, new = (str(tmp_path / name) for name in ("backup", "bucket", "new"))
    original = copy_store(path, tmp_path / "original")
    recovery.backup(path, backup)
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store(bucket)
        store.maintain()
    before = files_of(tmp_path / "backup"), files_of(tmp_path / "bucket")
    calls = [
        f"restore_backup({backup!r}, {new!r})",
        f"backup({str(original)!r}, {backup!r})",
        f"restore({bucket!r}, {new!r})",
    ]
    assert refusal_of(V0_18, *(f"import_module('jjq.recovery').{call}" for call in calls)) == ["store_format"] * 3
    assert (files_of(tmp_path / "backup"), files_of(tmp_path / "bucket")) == before
    assert not (tmp_path / "new" / "jjq.json").exists()


@pytest.mark.parametrize(("release", "old_format"), [(V0_17, 1), (V0_18, 3)], ids=str)
def test_released_backup_is_raised_by_an_update_but_not_by_a_restore(tmp_path, release, old_format):
    release.unpack("backups", tmp_path)
    recovery.restore_backup(tmp_path / "backup", tmp_path / "new")
    assert [format_of(tmp_path / name) for name in ("backup", "new")] == [old_format, 4]
    with jjq.open(tmp_path / "backup", read_only=True), pytest.raises(jjq.StoreError):
        recovery.backup(tmp_path / "store", tmp_path / "backup")
    for _ in range(2):
        recovery.backup(tmp_path / "store", tmp_path / "backup")
        assert [format_of(tmp_path / name) for name in ("store", "backup")] == [old_format, 4]


def test_nothing_lowers_the_format(tmp_path):
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        assert format_of(path) == 4
        store.set_cold_store(tmp_path / "bucket")
        store.set_cold_grace("2 days")
        store.create_topic("t", segment_rows=1).push_many([b"a", b"b"])
        store.maintain()
    assert format_of(path) == 4
    recovery.restore(tmp_path / "bucket", tmp_path / "restored")
    assert format_of(tmp_path / "restored") == 4
    for lost_name in ("catalog.db", "jjq.json"):
        (path / lost_name).unlink()
        recovery.repair(path)
        assert format_of(path) == 4


@pytest.mark.parametrize(("release", "old_format"), [(V0_17, 2), (V0_18, 3)], ids=str)
def test_released_cold_store_is_raised_and_restored(tmp_path, release, old_format):
    path = release.unpack("cold_store", tmp_path) / "store"
    recovery.restore(tmp_path / "bucket", tmp_path / "restored")
    assert [format_of(path), format_of(tmp_path / "restored")] == [old_format, 4]
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store(tmp_path / "bucket", adopt=True)
        assert (format_of(path), len(values(store.topic("t")))) == (4, 35)


@pytest.mark.crash
@pytest.mark.parametrize("part", [0.0, 0.5])
def test_killed_upgrade_leaves_the_old_store_or_the_new_format(released, tmp_path, part):
    formats = []
    for number in itertools.count(1):
        path = copy_store(released, tmp_path / "store")
        has_died = dies(lambda: jjq.open(path, maintenance=False).topic("log").push(b"c"), number, part)  # noqa: B023
        formats.append(format_of(path))
        if formats[-1] == 3:
            assert files_of(path / "topics") == files_of(released / "topics")
        with jjq.open(path, maintenance=False) as store:
            store.topic("log").push(b"d")
            assert values(store.topic("log")) in ([b"a", b"b", b"d"], [b"a", b"b", b"c", b"d"])
            assert assert_intact(store).unknown == []
        assert format_of(path) == 4
        shutil.rmtree(path)
        if not has_died:
            break
    assert formats == sorted(formats)
    assert min(formats.count(3), formats.count(4)) > 1


@pytest.mark.parametrize(
    ("release", "name", "old_format"), [(V0_1, "store", 1), (V0_17, "cold_store", 2), (V0_18, "store", 3)], ids=str
)
def test_first_push_raises_each_earlier_format(tmp_path, release, name, old_format):
    (identity,) = release.unpack(name, tmp_path).rglob("jjq.json")
    with jjq.open(identity.parent, maintenance=False) as store:
        assert format_of(store.path) == old_format
        store.create_topic("added").push(b"a")
        assert (format_of(store.path), values(store.topic("added"))) == (4, [b"a"])


@pytest.mark.sampled(12, fast=2)
@pytest.mark.parametrize(("release", "name"), FIXTURES)
def test_recorded_store_has_the_same_rows_after_its_upgrade(tmp_path, release, name):
    identities = sorted(release.unpack(name, tmp_path).rglob("jjq.json"))
    assert identities
    for path in (identity.parent for identity in identities):
        old_format = format_of(path)
        with contextlib.closing(jjq.open(path)) as store:
            before = rows_of(store)
            store.stats()
            assert store.verify().problems == []
        assert migration.upgrade(path) == (old_format, 4)
        assert old_format < 4
        with jjq.open(path) as store:
            assert rows_of(store) == before
            assert store.verify().problems == []


def stored_forms(store):
    """The catalog's text for the settings of all topics and pipes, and the pipes' states."""
    with contextlib.closing(sqlite3.connect(store.path / "catalog.db")) as catalog:
        topics = {name: json.loads(text) for name, text in catalog.execute("SELECT name, config FROM topics")}
        rows = catalog.execute("SELECT name, settings, state FROM pipes")
        return topics, {name: (json.loads(text), state) for name, text, state in rows}


def test_disguised_topic_settings_are_read_and_then_stored_plainly(tmp_path):
    (identity,) = V0_18.unpack("table_store", tmp_path).rglob("jjq.json")
    with jjq.open(identity.parent, maintenance=False) as store:
        old_settings, _ = stored_forms(store)
        names = [topic.name for topic in store.topics() if "upgrade jjq" in old_settings[topic.name]["sync"]]
        assert names
        assert store.verify().notes == []  # the topic files are not outdated
        configs = [store.topic(name).config for name in names]
        for name, config in zip(names, configs, strict=True):
            assert store.alter_topic(name, comment="new").config == replace(config, comment="new")
            stored = stored_forms(store)[0][name]
            assert (stored["sync"], bool(stored["key"])) == (config.sync, bool(config.key))
            assert "upgrade jjq" not in (store.path / "topics" / store.topic(name).id / "topic.json").read_text()


@pytest.mark.parametrize(
    ("fixture", "setting", "value"),
    [
        ("lake_store", "format", "protobuf"),
        ("mirrored_store", "format", "debezium"),
        ("corrected_store", "on_error", "rescue"),
    ],
)
def test_disguised_pipe_is_read_and_then_stored_plainly(tmp_path, fixture, setting, value):
    (identity,) = V0_18.unpack(fixture, tmp_path).rglob("jjq.json")
    with jjq.open(identity.parent, maintenance=False) as store:
        name = next(name for name, (settings, _) in stored_forms(store)[1].items() if settings.get(value))
        assert (getattr(store.pipe(name), setting), store.pipe(name).state) == (value, "running")
        store.pause_pipe(name)
        store.alter_pipe(name, max_columns=77)
        store.resume_pipe(name)
        settings, state = stored_forms(store)[1][name]
        assert (settings[setting], value in settings, state) == (value, False, "running")
        assert getattr(store.pipe(name), setting) == value


def test_disguised_rights_of_a_transaction_are_read_and_then_stored_plainly(tmp_path):
    (path,) = V0_18.unpack("owned_transaction_store", tmp_path).rglob("catalog.db")
    with jjq.open(path.parent, maintenance=False) as store:
        rows = [TransactionRow(*row) for row in store.context.catalog.driver.rows("transactional_ids")]
    transactions = [Transaction.from_row(row, 0) for row in rows]
    assert any(transaction.writable for transaction in transactions)
    for row, transaction in zip(rows, transactions, strict=True):
        new_row = transaction.to_row(row)
        state = json.loads(new_row.state)
        assert (state["writable"], state["sources"]) == (list(transaction.writable), list(transaction.sources))
        assert all(partition >= 0 for _, partition, _ in state["sequences"])
        assert Transaction.from_row(new_row, 0) == transaction
