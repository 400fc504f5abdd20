"""Flink, Kafka Streams and Connect write each result once, through kills of the job and the broker."""

import contextlib
import json
import threading
from collections import Counter
from pathlib import Path

import pytest

import jjq
from jjq.server.kafka.groups import handover
from tests.support.brokers import serving
from tests.support.kafka import until
from tests.support.kafka_connect import WORKER, configure
from tests.support.kafka_tools import CONNECT, FILE_CONNECTORS, FLINK, QUICK_START, STREAMS, java_command, running
from tests.support.kafka_transactions import Transactor
from tests.support.ports import free_port
from tests.support.real_kafka import wait_for
from tests.support.service_fixtures import required
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(1200)]

HERE = Path(__file__).parent


class Pipeline:
    """A broker process, and a thread that keeps adding numbered records to the topic `in` and the file `lines`."""

    def __init__(self, location, directory, opened):
        self.store, self.log = opened.enter_context(jjq.open(location, maintenance=False)), directory / "job.log"
        self.pushed, self.address = 0, f"127.0.0.1:{(port := free_port())}"
        self.lines = opened.enter_context((directory / "lines").open("w", buffering=1))
        flags = "--store", location, "--kafka-port", port
        self._start = lambda: opened.enter_context(serving(directory / "store", *flags))
        self._broker, self._stopped = self._start(), threading.Event()
        self._pusher = threading.Thread(target=self._push, args=[self.store.create_topic("in", partitions=2)])
        self._pusher.start()
        opened.callback(self.stop_pushing)

    def _push(self, topic):
        while not self._stopped.wait(0.03):
            topic.push(json.dumps({"id": self.pushed}).encode(), key=str(self.pushed % 5))
            self.lines.write(f"{self.pushed}\n")
            self.pushed += 1

    def stop_pushing(self):
        self._stopped.set()
        self._pusher.join()

    def written(self):
        return self.store.topic("out").describe()["records"]

    def advance(self, job):
        """Wait for two commits, and then until a transaction holds records."""
        for _ in range(2):
            before = self.written()
            wait_for(lambda before=before: self.written() > before, job, self.log)
        wait_for(lambda: self.store.stats("out")["transactions"], job, self.log)

    def restart_broker(self):
        self._broker.kill()
        self._broker = self._start()


@pytest.fixture
def pipeline(location, tmp_path):
    with contextlib.ExitStack() as opened:
        yield Pipeline(location, tmp_path, opened)
    assert_intact(location)


def test_streams_counts_each_record_once(pipeline, tmp_path):
    output = pipeline.store.create_topic("out", partitions=2)
    command = [*required(java_command, STREAMS), *QUICK_START, HERE / "CountingStreams.java"]
    command += [f"bootstrap.servers={pipeline.address}", "session.timeout.ms=10000", "commit.interval.ms=300"]
    with running([*command, f"state.dir={tmp_path / 'first'}"], pipeline.log) as first:
        pipeline.advance(first)
        pipeline.restart_broker()
        pipeline.advance(first)
        with running([*command, f"state.dir={tmp_path / 'second'}"], pipeline.log) as second:
            wait_for(lambda: len(pipeline.store.group("counting").members) == 2, second, pipeline.log)
            pipeline.advance(first)
            first.kill()
            pipeline.advance(second)
            pipeline.stop_pushing()
            wait_for(lambda: pipeline.store.group("counting").records == 0, second, pipeline.log)
    counts = {}
    for row in output.read(metadata=["_key"]).read_all().to_pylist():
        counts.setdefault(int(row["_key"]), []).append(int(row["value"]))
    totals = Counter(number % 5 for number in range(pipeline.pushed))
    assert counts == {key: list(range(1, total + 1)) for key, total in totals.items()}


def test_streams_restores_the_last_transaction_of_a_former_owner(broker, tmp_path, monkeypatch):
    store, checks, has_pending_offsets = broker.store, [], handover.has_pending_offsets
    store.create_topic("in").push_many([b"counted", b"new"], keys=[b"k", b"k"])
    store.create_topic("out")
    changelog = store.create_topic("counting-KSTREAM-AGGREGATE-STATE-STORE-0000000001-changelog").name
    former = Transactor.started(broker.wire())
    former.write(changelog, [(1).to_bytes(8)], keys=[b"k"])
    assert former.hold_offset("counting", "in", 1) == 0
    monkeypatch.setattr(handover, "has_pending_offsets", lambda *given: checks.append(1) or has_pending_offsets(*given))
    command = [*required(java_command, STREAMS), *QUICK_START, HERE / "CountingStreams.java"]
    command += [f"bootstrap.servers={broker.address}", f"state.dir={tmp_path / 'state'}"]
    with running(command, log := tmp_path / "job.log") as job:
        wait_for(lambda: len(checks) > 30, job, log)  # time enough to restore, if it had the partition
        assert former.commit() == 0
        assert until(lambda: broker.values("out")) == [b"2"]


@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
def test_flink_writes_each_row_once_beside_a_correction(pipeline, tmp_path, naming):
    store, checkpoints = pipeline.store, tmp_path / "checkpoints"
    store.create_topic("out", schema={"id": "int64"}, partitions=2).push({"id": -1})
    settings = {
        "execution.checkpointing.interval": "1s",
        "execution.checkpointing.dir": checkpoints.as_uri(),
        "io.tmp.dirs": tmp_path,
        "rest.bind-port": 0,
    } | dict.fromkeys(["rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"], "127.0.0.1")
    command = [*required(java_command, *FLINK), *QUICK_START, HERE / "CopyingFlink.java", pipeline.address, naming]
    command += [f"{name}={value}" for name, value in settings.items()]

    def ids():
        return sorted(store.topic("out").read().read_all()["id"].to_pylist())

    with running(command, pipeline.log) as job:
        pipeline.advance(job)
        assert store.delete_rows("out", "id = -1") == 1
        pipeline.restart_broker()
        pipeline.advance(job)
    latest = max(checkpoints.glob("*/chk-*/_metadata"), key=lambda path: int(path.parent.name[4:]))
    with running([*command, f"execution.state-recovery.path={latest.parent.as_uri()}"], pipeline.log) as job:
        pipeline.advance(job)
        pipeline.stop_pushing()
        wait_for(lambda: len(set(ids())) == pipeline.pushed, job, pipeline.log)
        wait_for(lambda: not store.stats()["transactions"], job, pipeline.log)  # the killed job's were aborted
    assert ids() == list(range(pipeline.pushed))


def test_connect_copies_each_line_once(pipeline, tmp_path):
    output, rest = pipeline.store.create_topic("out"), free_port()
    worker = WORKER.format(broker=pipeline.address.partition(":")[2], rest=rest)
    (tmp_path / "worker").write_text(worker + "exactly.once.source.support=enabled\n")
    command = [*required(java_command, CONNECT, FILE_CONNECTORS), *QUICK_START]
    command += ["org.apache.kafka.connect.cli.ConnectDistributed", tmp_path / "worker"]
    source = {
        "connector.class": "org.apache.kafka.connect.file.FileStreamSourceConnector",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "file": pipeline.lines.name,
        "topic": "out",
        "exactly.once.support": "required",
        "transaction.boundary": "interval",
        "transaction.boundary.interval.ms": 2500,  # longer than a poll, so that transactions stay open
    }
    with running(command, pipeline.log) as job:
        wait_for(lambda: configure(rest, "lines", source), job, pipeline.log)
        pipeline.advance(job)
        pipeline.restart_broker()
        pipeline.advance(job)
    pushed_before_kill = pipeline.pushed
    with running(command, pipeline.log) as job:
        pipeline.advance(job)
    numbers = [int(value) for value in output.read().read_all()["value"].to_pylist()]
    assert len(numbers) > pushed_before_kill
    assert numbers == list(range(len(numbers)))
