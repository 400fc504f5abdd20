"""`jjq check`: fault detection on synthetic reports, and a short run with real kills."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import jjq
from jjq.cli import crash_check
from jjq.cli.crash_check import CheckReport, OffsetTracker, check, describe_mismatches, record_value
from jjq.format.codec import ENTRY_SIZE
from jjq.model import Record
from tests.support.stores import assert_intact, paths, roll_log
from tests.support.tiers import by_tier

KILLED_PRODUCER = """
import os, sys, jjq
from jjq.cli.crash_check import record_value
topic = jjq.open(sys.argv[1], maintenance=False).topic(sys.argv[2])
for number in range(2):
    topic.push(record_value(number))
os._exit(0)
"""


def record(offset: int, data: bytes) -> Record:
    return Record("t", 0, offset, 0, None, None, data)


def test_consecutive_reports_pass() -> None:
    marks = OffsetTracker("c")
    for partition, first, count in ((0, 0, 5), (1, 0, 2), (0, 5, 1), (1, 2, 100)):
        marks.read(partition, first, count)
    assert marks.problems == []
    assert marks.next_offsets == {0: 6, 1: 102}


@pytest.mark.parametrize(("first", "what"), [(3, "duplicate"), (9, "gap")])
def test_duplicates_and_gaps_are_detected(first: int, what: str) -> None:
    marks = OffsetTracker("c")
    marks.read(0, 0, 5)
    marks.read(0, first, 10)
    assert marks.problems == [f"c: partition 0: {what}: got offset {first}, expected 5"]
    assert marks.next_offsets == {0: first + 10}


def test_record_at_the_wrong_offset_is_detected() -> None:
    assert describe_mismatches([record(7, record_value(7)), record(8, record_value(8))]) == []
    assert describe_mismatches([record(7, record_value(8))]) == [f"partition 0: offset 7 holds {record_value(8)!r}"]


def test_a_report_starts_with_its_verdict() -> None:
    report = CheckReport(2, 3, records=1000, read=3000, kills=5)
    assert str(report).startswith(
        "ok: in order, intact, without duplicates. 2 producers pushed 1,000 records, 3 consumers"
    )
    report.problems.append("partition 0: ...")
    assert str(report).splitlines()[0].startswith("NOT OK: 1 problem. ")
    assert (report.ok, report.to_dict()["ok"]) == (False, False)


@pytest.mark.slow
@pytest.mark.crash
def test_records_arrive_once_and_in_order_despite_kills(tmp_path: Path) -> None:
    report = check(tmp_path / "store", seconds=by_tier(default=3, full=6), producers=2, consumers=2, seed=7)
    assert report.ok, str(report)
    assert report.kills > 0
    assert report.records >= report.acknowledged > 0
    assert report.read == 2 * report.records
    with jjq.open(tmp_path / "store") as store:
        assert store.topics() == []
        assert_intact(store)


@pytest.mark.slow
def test_lost_records_fail_the_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulates a retention bug that drops the start of the log. The consumers and the final read must report it."""
    look = crash_check._verify_log

    def lose(store: jjq.Store, topic: jjq.Topic, report: CheckReport) -> None:
        roll_log(store.context.logs[topic.id, 0])
        (first, *_) = topic.segments(0)
        store.context.catalog.advance_start(topic.id, 0, first.end, [], 0)
        look(store, topic, report)

    monkeypatch.setattr(crash_check, "_verify_log", lose)
    report = check(tmp_path / "store", seconds=1, producers=1, consumers=1, kills=False)
    assert not report.ok
    assert "partition 0: the log differs from the pushed records" in report.problems


@pytest.mark.exhaustive
def test_a_worker_failure_ends_the_check(tmp_path: Path) -> None:
    began = threading.Event()

    def run(reports: list[CheckReport]) -> None:
        began.set()
        reports.append(check(tmp_path / "store", seconds=60, producers=1, consumers=1, kills=False))

    reports: list[CheckReport] = []
    thread = threading.Thread(target=run, args=(reports,), daemon=True)
    thread.start()
    with jjq.open(tmp_path / "store") as store:
        pause = threading.Event()
        while not (topics := store.topics()) or not topics[0].offsets()[0].end:
            pause.wait(0.01)
        for each in store.subscribers():
            store.delete_subscriber(each.name)
        thread.join()
    assert not reports[0].ok
    assert "SubscriberNotFound" in "\n".join(reports[0].problems)


@pytest.mark.slow
def test_workers_do_not_outlive_the_check(tmp_path: Path) -> None:
    code = "import sys; from jjq.cli.crash_check import check; check(sys.argv[1], seconds=600, kills=False)"
    process = subprocess.Popen([sys.executable, "-c", code, str(tmp_path / "store")])
    pause = threading.Event()
    with jjq.open(tmp_path / "store") as store:
        while not (topics := store.topics()) or not all(each.end for each in topics[0].offsets()):
            pause.wait(0.01)
        children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
        pids = [int(each) for each in children.read_text().split()] if children.exists() else []
        process.kill()
        process.wait()
        for pid in pids:
            while _is_alive(pid):
                pause.wait(0.01)


def _is_alive(pid: int) -> bool:
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return stat.rpartition(")")[2].split()[0] != "Z"


@pytest.mark.slow
def test_write_of_a_producer_that_the_check_has_killed_is_discarded_without_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def discard_a_write(location: str, store: jjq.Store, topic: jjq.Topic, *_: object) -> None:
        subprocess.run([sys.executable, "-c", KILLED_PRODUCER, location, topic.name], check=True)
        [index] = paths(Path(location), "*.index")
        os.truncate(index, index.stat().st_size - ENTRY_SIZE)
        topic.push(record_value(1))

    monkeypatch.setattr(crash_check, "_run", discard_a_write)
    report = check(tmp_path / "store", producers=1)
    assert (report.records, report.problems) == (2, [])
    assert caplog.records == []

    with jjq.open(tmp_path / "other") as store:
        discard_a_write(store.location, store, store.create_topic("t"))
    assert len(caplog.records) == 1
