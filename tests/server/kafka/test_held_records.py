"""Held records stay committable through changes of their topic, failures, maintenance and moves of the store."""

import itertools
import re
import shlex
import subprocess
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import httpx
import pyarrow as pa
import pytest

import jjq
from jjq.cli import main
from jjq.directory import layout
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.transactions import commit
from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.migration import migrate
from jjq.recovery import backup, repair, restore_backup
from jjq.server.kafka.codes import Code
from jjq.server.operations.internals import transactions_of
from tests.support import services
from tests.support.brokers import create_token_secret
from tests.support.crashes import copy_store, dies
from tests.support.kafka import kafka_serving, until
from tests.support.kafka_requests import SCHEMA, column, holding, rows
from tests.support.kafka_transactions import Transactor, listed, stable_offset
from tests.support.ports import free_port
from tests.support.proxy import proxy
from tests.support.service_fixtures import required
from tests.support.shared import Shared
from tests.support.stores import assert_intact


def replace_topic(store, **definition):
    store.swap_topic(store.draft_topic("t", **{"schema": SCHEMA, "partitions": 2} | definition))


def before_append(monkeypatch, action):
    """Run `action` once, between the staging of a commit and its append."""
    stage = commit._stage

    def staged(*arguments):
        monkeypatch.setattr(commit, "_stage", stage)
        files = stage(*arguments)
        action()
        return files

    monkeypatch.setattr(commit, "_stage", staged)


def interrupt_commit(job):
    def fail(*_):
        raise jjq.StoreError("the disk has failed")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(commit, "_stage", fail)
        patch.setattr("jjq.catalog.transactions.STALLED_US", -1_000_000)
        assert job.commit() == Code.COORDINATOR_NOT_AVAILABLE


@pytest.fixture(autouse=True)
def _no_background_maintenance(monkeypatch):
    monkeypatch.setattr("jjq.engine.maintenance.scheduler.INTERVAL_S", 3600)


@pytest.fixture
def spilling(monkeypatch):
    monkeypatch.setattr("jjq.engine.transactions.chunks.INLINE_BYTES", 0)


@pytest.fixture
def job(each_broker):
    return holding(each_broker)


CHANGES = {
    "correction": (lambda store: store.delete_rows("t", "id = 1"), [2]),
    "erased correction": (lambda store: (store.delete_rows("t", "id = 1"), store.erase_replaced("t")), [2]),
    "replacement": (lambda store: replace_topic(store, schema={"name": "string", "id": "int64"}, partitions=3), []),
    "new column": (lambda store: store.alter_topic("t", add_columns={"more": "string"}), [1, 2]),
    "wider column": (lambda store: store.alter_topic("t", change_columns={"id": "int64"}), [1, 2]),
}


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.usefixtures("spilling")
@pytest.mark.parametrize("moment", ["while open", pytest.param("during the commit", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", CHANGES)
def test_held_records_follow_a_change_of_their_topic(each_broker, job, name, moment, monkeypatch):
    (change, remaining), store = CHANGES[name], each_broker.store
    if moment == "while open":
        change(store)
        store.maintain(grace_us=0)
    else:
        before_append(monkeypatch, lambda: change(store))
    if (code := job.produce("t", rows(5), 1)[0]) and name == "replacement":  # clients retry this
        assert code == Code.UNKNOWN_TOPIC_OR_PARTITION
        code = job.produce("t", rows(5), 1)[0]
    assert (code, job.commit()) == (0, 0)
    assert (column(store), column(store, "name")[-3:]) == ([*remaining, 3, 4, 5], ["n3", "n4", "n5"])


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_held_offsets_follow_a_correction_of_their_topic(each_broker, job, monkeypatch):
    monkeypatch.setattr("jjq.engine.swaps.continuation.WAIT_S", 0)
    assert job.hold_offset("g", "t", 1) == 0
    with pytest.raises(jjq.TopicInUse):  # an abort would leave the group before the removed row
        each_broker.store.delete_rows("t", "id = 1")
    assert job.commit() == job.hold_offset("g", "t", 3) == 0
    assert each_broker.store.delete_rows("t", "id = 1") == 1
    assert stable_offset(job.wire, "g", "t")[0] == Code.UNSTABLE_OFFSET_COMMIT
    assert (job.commit(), stable_offset(job.wire, "g", "t")) == (0, (0, 3))


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_first_held_offsets_of_a_group_protect_their_topic(each_broker, job):
    """Otherwise the commit would append its records without its offsets, and the job would write them again."""
    store = each_broker.store
    store.create_topic("source", schema=SCHEMA).push_many([{"id": 1}, {"id": 2}])
    store.delete_rows("source", "id = 2")
    assert job.hold_offset("g", "source", 1) == 0
    for change in (lambda: store.revert_topic("source"), lambda: store.rename_topic("in", "other")):
        with pytest.raises(jjq.TopicInUse) as raised:
            change()
        assert raised.value.details["users"] == ["group 'g'"]
    store.delete_group("g", topic="in")
    store.rename_topic("in", "other")
    assert (job.commit(), stable_offset(job.wire, "g", "source")) == (0, (0, 1))


REFUSED = {
    "deletion": lambda store: store.delete_topic("t"),
    "rename": lambda store: store.rename_topic("t", "u"),
    "fewer partitions": lambda store: replace_topic(store, partitions=1),
    "fewer columns": lambda store: replace_topic(store, schema={"id": "int32"}),
    "narrower column": lambda store: replace_topic(store, schema={"id": "int8", "name": "string"}),
    "no schema": lambda store: replace_topic(store, schema=None),
    "key": lambda store: replace_topic(store, key="id"),
}


@pytest.mark.slow
def test_changes_that_would_lose_held_records_are_refused(each_broker, job):
    for change in REFUSED.values():
        with pytest.raises(jjq.TopicInUse) as raised:
            change(each_broker.store)
        assert raised.value.details["users"] == ["transaction 'job'"]
    assert job.wire.call("DeleteTopics", topic_names=["t"]).responses[0].error_code == Code.POLICY_VIOLATION
    assert (job.commit(), column(each_broker.store)) == (0, [1, 2, 3, 4])


def test_refused_deletion_keeps_drafts_and_its_advice_works(each_broker, location):
    store = each_broker.store
    store.create_topic("t")
    job, draft = Transactor.started(each_broker.wire(), "-it's a job"), store.draft_topic("t")
    job.write("t", [b"a"])
    with pytest.raises(jjq.TopicInUse) as raised:
        store.delete_topic("t")
    draft.push(b"kept")
    (command,) = re.findall("`jjq (transaction .*)`", raised.value.message)
    assert main(["--store", str(location), *shlex.split(command.replace("abort", "abort --yes"))]) == 0
    store.delete_topic("t")
    assert job.commit() == Code.PRODUCER_FENCED


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_operator_sees_and_aborts_a_transaction(location, serve, capsys):
    broker = serve(location, http=True, http_port=0)
    job = holding(broker)
    (found,) = broker.store.stats()["transactions"]
    assert (found["id"], found["state"], found["topics"], found["records"]) == ("job", "open", ["t"], 2)
    assert (found["bytes"] > 0, 0 < found["seconds"] < 600, broker.store.stats("in")["transactions"]) == (
        True,
        True,
        [],
    )
    metrics = dict(re.findall(r"^jjq_transactions_(\w+) (.*)", httpx.get(f"{broker.http}/metrics").text, re.MULTILINE))
    assert [float(metrics[name]) for name in ("open", "records", "bytes")] == [1, 2, found["bytes"]]
    assert float(metrics["oldest_seconds"]) > 0
    assert main(["--store", str(location), "stats"]) == 0
    assert re.search(r"job +open +t +2 ", capsys.readouterr().out)
    assert [broker.store.abort_transaction("job") for _ in range(2)] == [True, False]
    assert (job.commit(), stable_offset(job.wire, "g", "in")) == (Code.PRODUCER_FENCED, (0, -1))
    assert (column(broker.store), broker.store.stats()["transactions"]) == ([1, 2], [])
    with pytest.raises(jjq.InvalidArgument):
        broker.store.abort_transaction("unknown")


@pytest.mark.slow
def test_remote_abort_needs_admin_permission(serve, tmp_path):
    broker = serve(flight=True, flight_port=(port := free_port()))
    holding(broker)
    writer, admin = (create_token_secret(tmp_path / "store", right, **{right: "t"}) for right in ("write", "admin"))
    with jjq.connect(f"jjq://127.0.0.1:{port}", token=writer) as remote, pytest.raises(jjq.Forbidden):
        remote.abort_transaction("job")
    with jjq.connect(f"jjq://127.0.0.1:{port}", token=admin) as remote:
        assert remote.abort_transaction("job")


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("by", ["producer", "successor", "consumer", "maintenance", "operator"])
def test_decided_commit_is_completed(each_broker, job, by):
    interrupt_commit(job)
    assert column(each_broker.store) == [1, 2]
    {
        "producer": job.commit,
        "successor": Transactor(job.wire).init,
        "consumer": lambda: stable_offset(job.wire, "g", "in"),
        "maintenance": each_broker.store.maintain,
        "operator": lambda: each_broker.store.abort_transaction("job"),
    }[by]()
    assert job.wire.committed("g", "in") == 7
    assert column(each_broker.store) == [1, 2, 3, 4]


def test_rebuilt_catalog_has_the_rows_of_a_contested_commit_once(broker, monkeypatch, tmp_path):
    job, successor = holding(broker), Transactor(broker.wire())

    def fence_through_another_process():
        with monkeypatch.context() as patch:
            patch.setattr("jjq.engine.transactions.pending_transactions._committing_revisions", {})
            assert successor.init() == 0

    before_append(monkeypatch, fence_through_another_process)
    assert job.commit() == 0
    successor.write("t", rows(5))
    assert column(broker.store) == [1, 2, 3, 4]
    assert len(list((tmp_path / "store" / layout.MANIFESTS).glob("*.json"))) == 1
    broker.opened.close()
    for path in (tmp_path / "store").glob("catalog*.db*"):
        path.unlink()
    repair(tmp_path / "store")
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        assert column(store) == [1, 2, 3, 4]


@pytest.mark.crash
@pytest.mark.slow
@pytest.mark.usefixtures("spilling")
def test_crash_at_any_step_of_a_commit_leaves_all_of_it_once(broker, tmp_path):
    interrupt_commit(holding(broker))
    broker.opened.close()

    def complete(path):
        with jjq.open(path, maintenance=False) as store:
            state = column(store), [offset.position for offset in store.group("g").partitions]
            assert state in (([1, 2], []), ([1, 2, 3, 4], [7]))
            transactions_of(store).end_if_due(transactions_of(store).find("job"))
            return column(store), store.group("g").partitions[0].position

    for number in itertools.count(1):
        path = copy_store(tmp_path / "store", tmp_path / str(number))
        if not dies(lambda path=path: complete(path), number):
            break
        assert complete(path) == ([1, 2, 3, 4], 7)
        assert_intact(path)
        for catalog in path.glob("catalog*.db*"):
            catalog.unlink()
        repair(path)
        with jjq.open(path, maintenance=False) as store:
            assert column(store) == [1, 2, 3, 4]
    assert number > 10


@pytest.mark.usefixtures("spilling")
def test_commit_with_a_damaged_object_appends_nothing_and_can_be_aborted(broker, tmp_path):
    job = holding(broker)
    next((tmp_path / "store" / "objects").glob("*/*")).write_bytes(b"damaged")
    assert job.commit() == Code.COORDINATOR_NOT_AVAILABLE
    assert (broker.store.abort_transaction("job"), column(broker.store)) == (True, [1, 2])


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_concurrent_connections_keep_each_partition_in_order(each_broker, monkeypatch):
    monkeypatch.setattr("jjq.engine.transactions.chunks.INLINE_BYTES", 5000)
    each_broker.store.create_topic("t", partitions=3)
    job, values = Transactor.started(each_broker.wire()), [b"%d" % n * (3000 if n % 7 == 6 else 1) for n in range(20)]
    writers = [job.but(wire=each_broker.wire()) for _ in range(3)]
    with ThreadPoolExecutor() as pool:
        offsets = pool.map(lambda p: [writers[p].write("t", [value], p) for value in values], range(3))
        assert list(offsets) == [list(range(20))] * 3
    assert each_broker.store.context.catalog.objects.all()
    assert (job.commit(), each_broker.values("t")) == (0, values * 3)
    each_broker.store.maintain()
    assert each_broker.store.context.catalog.objects.all() == []


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_large_transaction_stays_out_of_memory_and_the_catalog(each_broker):
    topic = each_broker.store.create_topic("t")
    job, held = Transactor.started(each_broker.wire()), transactions_of(each_broker.store)
    pa.array([0])  # the first conversion imports pandas, which takes 20 MB
    tracemalloc.start()
    try:
        for _ in range(160):
            job.write("t", [bytes(100_000)] * 5)
            assert held.find("job").inline_bytes <= 1 << 20
        assert job.commit() == 0
        assert tracemalloc.get_traced_memory()[1] < 30 << 20
    finally:
        tracemalloc.stop()
    assert topic.offsets()[0].end == 800


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("by", ["producer", "consumer", "maintenance", "deletion"])
def test_timeout_aborts_and_fences(each_broker, job, by):
    store, held = each_broker.store, transactions_of(each_broker.store)
    row = held.find("job")
    assert row.due_at == row.began_at + 600_000_000
    held.save(row._replace(due_at=0))
    {
        "producer": job.commit,
        "consumer": lambda: stable_offset(job.wire, "g", "in"),
        "maintenance": store.maintain,
        "deletion": lambda: store.delete_topic("t"),
    }[by]()
    assert (store.stats()["transactions"], stable_offset(job.wire, "g", "in")) == ([], (0, -1))
    assert job.commit() == Code.PRODUCER_FENCED


def test_id_is_forgotten_after_seven_days(broker, monkeypatch):
    job, clock = Transactor.started(broker.wire()), time.time_ns
    for days, remaining in ((6.9, {"job": "Empty"}), (7.1, {})):
        monkeypatch.setattr(time, "time_ns", lambda days=days: clock() + int(days * 86_400e9))
        broker.store.maintain()
        assert listed(job.wire) == remaining
    assert (job.add_group("g"), job.init(), job.epoch) == (Code.INVALID_PRODUCER_ID_MAPPING, 0, 0)


def test_redaction_is_refused_while_a_matching_record_is_held(each_broker, job, monkeypatch):
    monkeypatch.setattr("jjq.engine.transactions.pending_transactions.REDACTION_WAIT_S", 0)
    assert each_broker.store.redact("t", "id = 9") == 0
    with pytest.raises(jjq.TopicInUse):
        each_broker.store.redact("t", "id IN (1, 4)")
    assert column(each_broker.store) == [1, 2]


@pytest.mark.slow
def test_redaction_waits_for_held_records_and_erases_them(broker, monkeypatch, tmp_path):
    job, polls = holding(broker), []
    monkeypatch.setattr(PendingTransactions, "end_if_due", lambda *_: polls.append(1))
    with ThreadPoolExecutor() as pool:
        redacted = pool.submit(broker.store.redact, "t", "id = 4", columns=["name"])
        until(lambda: polls)
        assert (job.commit(), redacted.result()) == (0, 1)
    assert column(broker.store, "name") == [None, None, "n3", None]


@pytest.mark.slow
@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("spare_catalog", ["new", "updated"])
def test_erased_record_leaves_no_copy_in_the_catalog_files(broker, tmp_path, monkeypatch, commits, spare_catalog):
    job, store = holding(broker), broker.store
    if spare_catalog == "updated":
        store.maintain()
    job.write("t", rows(987654321))
    with monkeypatch.context() as patch:
        patch.setattr("jjq.directory.catalog_backup._INTERVAL_US", 0)
        assert store.maintain().backup
    assert (job.commit() if commits else job.abort()) == 0
    assert store.delete_rows("t", "id = 987654321") == int(commits)
    store.erase_replaced("t")
    store.maintain(grace_us=0)
    # Closing one of SQLite's files in this process would release its locks.
    found = subprocess.run(["grep", "-rl", "n987654321", tmp_path], capture_output=True, check=False)
    assert (found.stdout, found.returncode) == (b"", 1)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("way", ["reset", "commit", "delete", "delete offsets"])
def test_commit_does_not_undo_a_later_change_of_the_group(each_broker, job, way):
    asked = [{"name": "in", "partitions": [{"partition_index": 0}]}]
    {
        "reset": lambda: each_broker.store.reset_group("g", "earliest", topic="in"),
        "commit": lambda: job.wire.commit("g", "in", 0),
        "delete": lambda: each_broker.store.delete_group("g"),
        "delete offsets": lambda: job.wire.call("OffsetDelete", group_id="g", topics=asked),
    }[way]()
    assert (job.commit(), stable_offset(job.wire, "g", "in")) == (0, (0, -1 if "delete" in way else 0))


@pytest.mark.slow
@pytest.mark.usefixtures("spilling")
@pytest.mark.parametrize("is_decided", [False, True])
def test_backup_has_a_transaction_only_if_its_commit_is_decided(broker, serve, tmp_path, is_decided):
    job = holding(broker)
    if is_decided:
        interrupt_commit(job)
    backup(broker.store, tmp_path / "backup")
    restore_backup(tmp_path / "backup", tmp_path / "restored")
    restored = serve(tmp_path / "restored")
    survivor = job.but(wire=restored.wire())
    found = survivor.commit(), survivor.commit(), column(restored.store)
    fenced, unknown = Code.PRODUCER_FENCED, Code.UNKNOWN_SERVER_ERROR  # the commit could be that of a later transaction
    assert found == ((unknown, 0, [1, 2, 3, 4]) if is_decided else (fenced, fenced, [1, 2]))
    assert (job.commit(), column(broker.store)) == (0, [1, 2, 3, 4])


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("at_backup", ["unused", "open", "committed"])
@pytest.mark.parametrize("since", ["nothing", "new epoch", pytest.param("two new epochs", marks=pytest.mark.slow)])
def test_producer_that_outlives_a_restore_cannot_continue_its_transaction(broker, serve, tmp_path, at_backup, since):
    broker.store.create_topic("debits")
    broker.store.create_topic("credits")
    job = Transactor.started(broker.wire())
    if at_backup != "unused":
        assert job.add("credits") == 0
    if at_backup == "committed":
        assert job.commit() == 0
    backup(broker.store, tmp_path / "backup")
    if since != "nothing":
        job = Transactor.started(job.wire)
    job.write("debits", [b"100"])
    restore_backup(tmp_path / "backup", tmp_path / "restored")
    job.wire = (restored := serve(tmp_path / "restored")).wire()
    refused = {Code.PRODUCER_FENCED, Code.INVALID_PRODUCER_ID_MAPPING}
    if since == "two new epochs":  # the restored store issues the same epoch again
        Transactor.started(job.wire)
    assert {job.add("credits"), job.add_group("g"), job.commit()} <= refused
    assert job.produce("credits", [b"100"])[0] != 0
    successor = Transactor.started(job.wire)
    for topic in ("debits", "credits"):
        successor.write(topic, [b"200"])
    assert (successor.commit(), restored.values("debits"), restored.values("credits")) == (0, [b"200"], [b"200"])


@pytest.mark.slow
def test_commit_of_a_transaction_that_a_restore_lost_is_not_acknowledged(broker, serve, tmp_path):
    job = holding(broker)
    assert job.commit() == 0
    backup(broker.store, tmp_path / "backup")
    job.write("t", rows(5))
    restore_backup(tmp_path / "backup", tmp_path / "restored")
    job.wire = (restored := serve(tmp_path / "restored")).wire()
    assert (job.commit(), job.init()) == (Code.UNKNOWN_SERVER_ERROR, 0)
    job.write("t", rows(6), 1)
    assert (job.commit(), column(restored.store)) == (0, [1, 2, 3, 4, 6])


@pytest.mark.slow
def test_migration_keeps_an_open_transaction(tmp_path, database, bucket, serve):
    with kafka_serving(tmp_path / "old") as old:
        job = holding(old)
        job.write("t", rows(*range(5, 50_000)), 1)
        job.write("t", rows(50_000), 1)
        assert old.store.context.catalog.objects.all()
    migrate(tmp_path / "old", database.url, data=bucket.url)
    job.wire = (new := serve(database.url)).wire()
    assert (job.commit(), job.wire.committed("g", "in"), column(new.store)) == (0, 7, list(range(1, 50_001)))


@pytest.mark.slow
def test_failover_reports_every_transaction_that_lost_records(bucket):
    with (
        required(services.Postgres) as primary,
        proxy(primary.port) as address,
        proxy(primary.port) as replication,
        Shared(primary.new_database().through(address.port), bucket) as shared,
        kafka_serving(shared.url) as broker,
    ):
        job = holding(broker)
        sink, writing, unused, reused, done = (Transactor.started(broker.wire(), name) for name in "abcde")
        for number, producer in enumerate((reused, done, sink, writing), 7):
            assert producer.add("t", 1) == 0
            producer.write("t", rows(number))
        assert reused.commit() == done.commit() == 0
        with services.Postgres(standby_of=replication.port) as standby, replication.outage():
            for producer in (job, sink, writing, unused, reused):
                producer.write("t", rows(5))
            primary.stop()
            standby.promote()
            address.target = standby.port
            fenced, unknown = Code.PRODUCER_FENCED, Code.UNKNOWN_SERVER_ERROR
            continued = [writing.produce("t", rows(6), 1)[0], unused.hold_offset("g", "in", 8)]
            commits = [producer.commit() for producer in (job, writing, unused, sink, reused, done)]
            assert commits == [fenced, fenced, fenced, unknown, unknown, 0]
            assert continued == [Code.INVALID_PRODUCER_EPOCH, fenced]
            assert (column(broker.store), stable_offset(job.wire, "g", "in")) == ([1, 2, 7, 8], (0, -1))
            assert sink.but(wire=broker.wire()).commit() == writing.init() == 0  # as Flink does when it restarts
            writing.write("t", rows(10))
            assert (writing.commit(), column(broker.store)) == (0, [1, 2, 7, 8, 9, 10])
            broker.opened.close()


def test_first_commit_after_a_failover_fails_and_is_logged(broker, monkeypatch, caplog):
    find, server = PendingTransactions.find, "primary"
    monkeypatch.setattr(PendingTransactions, "find", lambda self, name: find(self, name)._replace(server=server))
    broker.store.create_topic("t")
    aborted, restored = (Transactor.started(broker.wire(), name) for name in ("aborted", "restored"))
    aborted.write("t", [b"a"])
    restored.write("t", [b"b"])
    server = "standby"
    assert aborted.commit() == restored.commit() == Code.UNKNOWN_SERVER_ERROR
    assert (caplog.text.count("'aborted'"), caplog.text.count("'restored'")) == (1, 1)
    assert restored.produce("t", [b"b"], sequence=0) == (0, 0)  # a late resend must not abort it
    assert (aborted.abort(), restored.commit(), broker.values("t")) == (0, 0, [b"b"])


@pytest.mark.slow
def test_commits_leave_no_versions_and_routine_maintenance_removes_their_manifests(broker, tmp_path, monkeypatch):
    monkeypatch.setattr("jjq.directory.manifests.SWEEP_AFTER", 20)
    topic, job = broker.store.create_topic("t"), Transactor.started(broker.wire())
    for _ in range(40):
        job.write("t", [b"a"])
        assert job.commit() == 0
    assert len(topic.versions()) <= 2
    with Maintenance(broker.store.context) as work:
        work.run(thorough=False)
    assert len(list((tmp_path / "store" / layout.MANIFESTS).glob("*.json"))) < 20
