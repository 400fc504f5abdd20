"""A store on a real file system that is shut down without a flush, during pushes, commits and maintenance."""

import collections
import json
import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import jjq
from jjq.storage.contracts import InconclusiveSearch
from tests.crash.checks import assert_seeks_find_every_record, open_alone
from tests.crash.mixed_writes import PRODUCER, commit_batch, values_of
from tests.support.disks import LoopDisk
from tests.support.service_fixtures import required
from tests.support.stores import assert_intact
from tests.support.tiers import by_tier

pytestmark = pytest.mark.slow


def create(path, sync):
    with open_alone(path) as store:
        for name, partitions in (("pushed", 1), ("wide", 5), ("committed", 3)):
            store.create_topic(name, partitions=partitions, sync=sync, segment_rows=1500 // partitions)


def write_until_cut(disk, number, writes):
    """Return the writes that were acknowledged before the cut."""
    command = [sys.executable, "-m", "tests.crash.mixed_writes", disk.path / "store", f"boot {number}", str(number)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=Path(__file__).parents[2]) as writer:
        try:
            lines = [writer.stdout.readline() for _ in range(writes)]
            writer.send_signal(signal.SIGSTOP)  # otherwise it would see errors, which a power cut never gives
            assert os.WIFSTOPPED(os.waitpid(writer.pid, os.WUNTRACED)[1])
            disk.cut_power()
        finally:
            writer.kill()
        lines += writer.stdout.readlines()
    disk.restart()
    return list(map(json.loads, lines))


def lost_writes(store, acknowledged):
    lost = []
    for topic in store.topics():
        values = topic.read().read_all()["value"].to_pylist()
        assert len(set(values)) == len(values)
        stored = collections.defaultdict(set)
        for value in values:
            stored[int(value.split(b":")[0])].add(value)
        for write, found in stored.items():  # only a push to several partitions can be partial
            assert found == set(values_of(write)) or (topic.name == "wide" and found < set(values_of(write)))
        own = [write for write in acknowledged if write["topic"] == topic.name]
        lost += [write for write in own if stored[write["write"]] != set(values_of(write["write"]))]
    return lost


def assert_resends_are_recognised(store, acknowledged):
    topic = store.topic("pushed")
    streams_from = max((segment.end for segment in topic.segments() if segment.state == "sealed"), default=0)
    for write in acknowledged:
        if write["topic"] == "pushed":
            try:
                found = topic.reader.source.find_append(0, PRODUCER, write["write"], write["offset"])
            except InconclusiveSearch:
                assert write["offset"] < streams_from
            else:
                assert found is not None
                assert found[0] == write["offset"]
    if commits := [write["write"] for write in acknowledged if write["topic"] == "committed"]:
        assert commit_batch(store, commits[-1]).duplicate


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
def test_acknowledged_writes_survive_with_their_times_and_sequences(kind, tmp_path, monkeypatch):
    acknowledged, chance = [], random.Random(kind)
    with required(LoopDisk, tmp_path, kind) as disk:
        create(disk.path / "store", "always")
        for number in range(1, by_tier(default=3, full=16)):
            acknowledged += (latest := write_until_cut(disk, number, chance.randrange(40, 250)))
            monkeypatch.setattr("jjq.directory.storage.boot_id", lambda number=number: f"boot {number + 1}")
            with open_alone(disk.path / "store") as store:
                assert lost_writes(store, acknowledged) == []
                for topic in store.topics():
                    assert_seeks_find_every_record(topic)
                assert_resends_are_recognised(store, latest)
                assert assert_intact(store).unknown == []


def test_unsynced_pushes_are_lost(tmp_path):
    with required(LoopDisk, tmp_path, "ext4") as disk:
        create(disk.path / "store", "none")
        lost = []
        for number in range(1, 6):  # a cut just after a segment was closed loses nothing
            acknowledged = write_until_cut(disk, number, 60)
            with jjq.open(disk.path / "store", maintenance=False) as store:
                if lost := lost_writes(store, acknowledged):
                    break
    assert lost
    assert {write["topic"] for write in lost} <= {"pushed", "wide"}
