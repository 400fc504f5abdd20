"""The crash test of `jjq check`: records must arrive once, intact and in order while processes are killed.

Producers and consumers are separate processes that receive SIGKILL at random times. Each producer owns a partition,
in which record n must get offset n. Even partitions use plain pushes and resume from the end of the log. Odd ones use
an exactly-once writer and retry unacknowledged batches. Each consumer reads all partitions and resumes where it
stopped.
"""

import abc
import contextlib
import json
import logging
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.errors import SubscriberBusy
from jjq.model import Record
from jjq.store import Store, open_store

_BATCH = 200  # records of an exactly-once batch
_VALUE_BYTES = 100
_BETWEEN_KILLS_S = (0.1, 0.6)
_STALL_S = 60.0  # limit for workers to start, and for lagging consumers to make progress
_POLL_S = 0.02
_SEGMENT_BYTES = 256 << 10  # small, so that files are rolled and compacted meanwhile


@dataclass(slots=True)
class CheckReport:
    """The result of `check`. `problems` is empty when every consumer got every record once, in order."""

    producers: int
    consumers: int
    records: int = 0
    acknowledged: int = 0
    read: int = 0
    kills: int = 0
    seconds: float = 0.0
    problems: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.problems

    def to_dict(self) -> dict[str, Any]:
        return {"ok": self.ok, **asdict(self)}

    def __str__(self) -> str:
        activity = (
            f"{counted(self.producers, 'producer')} pushed {counted(self.records, 'record')}, "
            f"{counted(self.consumers, 'consumer')} read "
            f"{self.read:,}, {counted(self.kills, 'kill')}, {self.seconds:.1f} s"
        )
        if self.ok:
            return f"ok: in order, intact, without duplicates. {activity}"
        return "\n".join([f"NOT OK: {counted(len(self.problems), 'problem')}. {activity}", *self.problems])


class OffsetTracker:
    """Tracks a consumer's next offset in each partition and records gaps and duplicates."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.next_offsets: dict[int, int] = {}
        self.problems: list[str] = []

    def read(self, partition: int, first_offset: int, count: int) -> None:
        expected_offset = self.next_offsets.get(partition, 0)
        if first_offset != expected_offset:
            fault = "duplicate" if first_offset < expected_offset else "gap"
            self.problems.append(
                f"{self.name}: partition {partition}: {fault}: got offset {first_offset}, expected {expected_offset}"
            )
        self.next_offsets[partition] = max(expected_offset, first_offset + count)


def record_value(number: int) -> bytes:
    return b"%0*d" % (_VALUE_BYTES, number)


def describe_mismatches(records: Iterator[Record] | list[Record]) -> list[str]:
    """Describe each record whose value does not match its offset."""
    return [
        f"partition {record.partition}: offset {record.offset} holds {record.value[:120]!r}"
        for record in records
        if record.value != record_value(record.offset)
    ]


def check(
    path: str | os.PathLike[str],
    *,
    seconds: float = 10.0,
    producers: int = 2,
    consumers: int = 2,
    kills: bool = True,
    seed: int | None = None,
) -> CheckReport:
    """Run the test on a temporary topic, for about `seconds` after all workers have started."""
    report = CheckReport(producers, consumers)
    started_at = time.monotonic()
    with open_store(path) as store:
        name = f"jjq-check-{os.getpid()}-{time.time_ns()}"
        topic = store.create_topic(name, partitions=producers, segment_bytes=_SEGMENT_BYTES, compression="lz4")
        rng = random.Random(seed) if kills else None  # noqa: S311
        try:
            with _expecting_torn_writes(topic):
                _run(os.fspath(path), store, topic, report, seconds, rng)
                _verify_log(store, topic, report)
        finally:
            store.delete_topic(topic.name)
    report.seconds = time.monotonic() - started_at
    return report


@contextlib.contextmanager
def _expecting_torn_writes(topic: Topic) -> Iterator[None]:
    """Hide the warning that a killed producer's write was discarded. The check itself finds any acknowledged loss."""
    topic_id = topic.id

    def is_unexpected(record: logging.LogRecord) -> bool:
        return topic_id not in getattr(record, "torn_file", "")

    logger = logging.getLogger("jjq.topic")
    logger.addFilter(is_unexpected)
    try:
        yield
    finally:
        logger.removeFilter(is_unexpected)


def _run(
    location: str, store: Store, topic: Topic, report: CheckReport, seconds: float, rng: random.Random | None
) -> None:
    """Run the workers for `seconds`, let the consumers catch up, and add the results to `report`.

    `rng` chooses which worker to kill and when. If it is None, no worker is killed.
    """
    producers = [_Producer(location, topic.name, partition) for partition in range(report.producers)]
    consumers = []
    for number in range(report.consumers):
        name = f"{topic.name}-{number}"
        store.create_subscriber(topic.name, name)
        consumers.append(_Consumer(location, name))
    workers: list[_Worker] = [*producers, *consumers]
    try:
        start_deadline = time.monotonic() + _STALL_S
        while not all(worker.running or worker.failed for worker in workers) and time.monotonic() < start_deadline:
            time.sleep(_POLL_S)
        stop_at = time.monotonic() + seconds
        while time.monotonic() < stop_at and not any(worker.failed for worker in workers):
            if rng is None:
                time.sleep(_POLL_S)
                continue
            time.sleep(rng.uniform(*_BETWEEN_KILLS_S))
            running_workers = [worker for worker in workers if worker.running]
            if running_workers:
                report.kills += rng.choice(running_workers).kill()
            if rng.random() < 0.2:
                store.maintain(grace_us=0)
        for producer in producers:
            producer.stop()
        end_offsets = {bounds.partition: bounds.end for bounds in topic.offsets()}
        last_positions = None
        deadline = 0.0
        while any(worker.has_lag(end_offsets) for worker in consumers) and not any(worker.failed for worker in workers):
            positions = [dict(consumer.offsets.next_offsets) for consumer in consumers]
            if positions != last_positions:
                last_positions, deadline = positions, time.monotonic() + _STALL_S
            if time.monotonic() > deadline:
                report.problems += [
                    f"{consumer.offsets.name} is stuck at {consumer.offsets.next_offsets}; the end offsets are {end_offsets}"
                    for consumer in consumers
                    if consumer.has_lag(end_offsets)
                ]
                break
            time.sleep(_POLL_S)
    finally:
        for worker in workers:
            worker.stop()
    for worker in workers:
        report.problems += worker.problems()
    report.acknowledged = sum(producer.acknowledged for producer in producers)
    report.read = sum(sum(consumer.offsets.next_offsets.values()) for consumer in consumers)
    report.problems += [
        f"producer {producer.partition}: {counted(producer.acknowledged, 'record was', 'records were')} acknowledged, "
        f"{end_offsets[producer.partition]:,} are stored"
        for producer in producers
        if end_offsets[producer.partition] < producer.acknowledged
    ]


def _verify_log(store: Store, topic: Topic, report: CheckReport) -> None:
    for bounds in topic.offsets():
        report.records += bounds.end
        column = topic.read(partitions=[bounds.partition], columns=["value"], metadata=()).read_all().column("value")
        expected_values = pa.array([record_value(number) for number in range(bounds.end)], pa.binary())
        if not column.combine_chunks().equals(expected_values):
            report.problems.append(f"partition {bounds.partition}: the log differs from the pushed records")
    report.problems += [problem.message for problem in store.verify().problems]


class _Worker(abc.ABC):
    """A process that restarts when killed, and a thread that reads its reports (one JSON line each)."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.failed = False
        self.running = False  # whether the current process has reported anything
        self._errors: list[str] = []
        self._stopping = False
        self._mutex = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._run, name=f"jjq-check {name}", daemon=True)

    @abc.abstractmethod
    def task(self) -> dict[str, Any]:
        """Return the task for the next process."""

    @abc.abstractmethod
    def handle(self, report: Any) -> None:
        """Handle one report."""

    def _run(self) -> None:
        """Run the worker's process and handle its reports. Restart it after each kill, until it is stopped or fails."""
        while True:
            with self._mutex:
                if self._stopping:
                    return
                task = dict(self.task())
                environment = {**os.environ, "JJQ_STORE": task.pop("store")}  # arguments would expose a password
                command = [sys.executable, "-c", "from jjq.cli.crash_check import work; work()", json.dumps(task)]
                process = self._process = subprocess.Popen(
                    command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
                )
            assert process.stdout is not None
            assert process.stderr is not None
            with process:
                for line in process.stdout:
                    self.handle(json.loads(line))
                    self.running = True
                stderr = process.stderr.read().decode(errors="replace").strip()
            self.running = False
            # A killed process has a negative return code. Workers never exit by themselves.
            if process.returncode >= 0:
                self._errors.append(f"{self.name} exited unexpectedly: {stderr[-2000:] or process.returncode}")
                self.failed = True
                return

    def start(self) -> None:
        self._thread.start()

    def kill(self) -> bool:
        with self._mutex:
            self.running = False
            if self._process is None or self._process.poll() is not None:
                return False
            self._process.kill()
            return True

    def stop(self) -> None:
        """Kill the process without restarting it, and wait until its reports have been handled."""
        with self._mutex:
            self._stopping = True
        self.kill()
        self._thread.join()

    def problems(self) -> list[str]:
        return self._errors


class _Producer(_Worker):
    def __init__(self, store: str, topic: str, partition: int) -> None:
        super().__init__(f"producer {partition}")
        self._task = {"do": "push", "store": store, "topic": topic, "partition": partition}
        self.partition = partition
        self.acknowledged = 0
        self.start()

    def task(self) -> dict[str, Any]:
        return {**self._task, "acknowledged": self.acknowledged}

    def handle(self, report: Any) -> None:
        self.acknowledged = report


class _Consumer(_Worker):
    def __init__(self, store: str, subscriber: str) -> None:
        super().__init__(f"consumer {subscriber}")
        self._task = {"do": "read", "store": store, "subscriber": subscriber}
        self.offsets = OffsetTracker(self.name)
        self.start()

    def task(self) -> dict[str, Any]:
        return {**self._task, "from": self.offsets.next_offsets}

    def handle(self, report: Any) -> None:
        if isinstance(report, str):
            self._errors.append(f"{self.name}: {report}")
        else:
            self.offsets.read(*report)

    def has_lag(self, end_offsets: Mapping[int, int]) -> bool:
        return any(self.offsets.next_offsets.get(partition, 0) < end for partition, end in end_offsets.items())

    def problems(self) -> list[str]:
        return [*self._errors, *self.offsets.problems]


def work() -> None:
    """Worker entry point: run the task in the first argument until killed or orphaned."""
    task = json.loads(sys.argv[1])
    parent = os.getppid()
    with open_store(os.environ["JJQ_STORE"], create=False, maintenance=False) as store:
        reports: Iterator[Any] = _push_forever(store, task) if task["do"] == "push" else _read_forever(store, task)
        for report in reports:
            if os.getppid() != parent:
                return
            if report is not None:  # a single small write is atomic, so a kill never leaves half a line
                os.write(sys.stdout.fileno(), json.dumps(report).encode() + b"\n")


def _push_forever(store: Store, task: Mapping[str, Any]) -> Iterator[int | None]:
    """Push forever, yielding the number of acknowledged records.

    An odd partition uses an exactly-once writer, and resumes at its first unacknowledged batch. An even partition uses
    plain pushes, and resumes at the end of the log.
    """
    topic = store.topic(task["topic"])
    partition = task["partition"]
    if partition % 2:
        number = task["acknowledged"]
        while True:
            table = pa.table(
                {"value": pa.array([record_value(n) for n in range(number, number + _BATCH)], pa.binary())}
            )
            topic.push_table(
                table, partition=partition, writer_id=f"{topic.name}-{partition}", batch_id=number // _BATCH
            )
            number += _BATCH
            yield number
    number = topic.offsets()[partition].end
    rng = random.Random(number)  # noqa: S311
    while True:
        if rng.random() < 0.5:
            topic.push(record_value(number), partition=partition)
            number += 1
        else:
            count = rng.randrange(1, 100)
            topic.push_many([record_value(n) for n in range(number, number + count)], partition=partition)
            number += count
        yield number


def _read_forever(store: Store, task: Mapping[str, Any]) -> Iterator[list[int] | str | None]:
    """Poll forever, yielding [partition, first offset, count], a problem, or None after an empty poll."""
    while True:
        with contextlib.suppress(SubscriberBusy):  # in a shared store, a killed consumer's lock has to expire
            yield from _poll_subscriber(store, task)
        time.sleep(_POLL_S)
        yield None


def _poll_subscriber(store: Store, task: Mapping[str, Any]) -> Iterator[list[int] | str | None]:
    with store.subscriber(task["subscriber"]) as subscriber:
        if task["from"]:
            subscriber.seek({int(partition): offset for partition, offset in task["from"].items()})
        while True:
            records = subscriber.poll(500, timeout=1.0)
            if not records:
                yield None
            yield from describe_mismatches(records)
            for partition in sorted({record.partition for record in records}):
                offsets = [record.offset for record in records if record.partition == partition]
                first_offset = offsets[0]
                if offsets != list(range(first_offset, first_offset + len(offsets))):
                    yield f"partition {partition}: one poll gave the offsets {offsets[:50]}"
                yield [partition, first_offset, len(offsets)]
            subscriber.commit()
