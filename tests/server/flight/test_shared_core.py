"""Only the threads of streams share a core, and only while there are many."""

import os
import platform
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from jjq.server import shared_core
from jjq.system import syncs
from tests.support.flight import until

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or os.sched_getscheduler(0) != os.SCHED_OTHER, reason="needs Linux's default scheduling"
)


def placement(pool):
    return pool.submit(lambda: (len(os.sched_getaffinity(0)), os.sched_getscheduler(0))).result()


def test_the_threads_of_a_round_of_syncs_share_the_core(monkeypatch, tmp_path):
    for name, value in ("_TICK_S", 0.01), ("_MIN_STREAMS", 0), ("_MIN_LOAD", 0):
        monkeypatch.setattr(shared_core, name, value)
    monkeypatch.setattr(syncs, "_pool", syncs._Pool())
    monkeypatch.setattr(syncs, "_IDLE_S", 60)
    syncs.sync_all([syncs.Directory(tmp_path), syncs.Directory(tmp_path.parent)])
    core = shared_core.SharedCore()
    core.start()
    try:
        until(lambda: set(map(os.sched_getscheduler, syncs.thread_ids())) == {os.SCHED_BATCH})
    finally:
        core.stop()
    until(lambda: set(map(os.sched_getscheduler, syncs.thread_ids())) == {os.SCHED_OTHER})


@pytest.mark.parametrize("ending", ["leave", "few streams", "low load", "stop"])
def test_a_member_is_confined_while_the_broker_is_busy_and_its_new_threads_are_not(monkeypatch, ending):
    for name, value in ("_TICK_S", 0.01), ("_MIN_STREAMS", 1), ("_MIN_LOAD", 0):
        monkeypatch.setattr(shared_core, name, value)
    core, confined = shared_core.SharedCore(), (1, os.SCHED_BATCH)
    with ThreadPoolExecutor(1) as member, ThreadPoolExecutor(1) as child, ThreadPoolExecutor(1) as bulk:
        free, stream = placement(bulk), core.include_thread()
        core.start()
        try:
            member.submit(stream.__enter__).result()
            until(lambda: placement(member) == confined)
            member.submit(placement, child).result()
            until(lambda: placement(child) == free)
            assert (placement(member), placement(bulk)) == (confined, free)
            {
                "leave": lambda: member.submit(stream.__exit__, None, None, None),
                "few streams": lambda: monkeypatch.setattr(shared_core, "_MIN_STREAMS", 2),
                "low load": lambda: monkeypatch.setattr(shared_core, "_MIN_LOAD", 1e9),
                "stop": core.stop,
            }[ending]()
            until(lambda: placement(member) == free)
        finally:
            core.stop()


FILTERED = """
import ctypes, os, struct, sys, threading
from jjq.server import shared_core

# A seccomp program that kills the process for one system call, as systemd's SystemCallFilter does.
steps = [(0x20, 0, 0, 0), (0x15, 1, 0, int(sys.argv[1])), (0x06, 0, 0, 0x7FFF0000), (0x06, 0, 0, 0x80000000)]
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
assert prctl(38, word(1), word(0), word(0), word(0)) == 0
assert prctl(22, word(2), struct.pack("HP", len(steps), ctypes.addressof(program)), word(0), word(0)) == 0

shared_core._MIN_STREAMS = shared_core._MIN_LOAD = 0
core, ticks, policies = shared_core.SharedCore(), iter([False, False, True]), []

def tick(_):
    policies.append(open("/proc/thread-self/stat").read().rpartition(")")[2].split()[38])
    return next(ticks)

core._stop.wait = tick
with core.include_thread():
    core._run()
print(policies[-1])
"""
# On x86-64
CALLS = {"sched_setscheduler": 144, "sched_getscheduler": 145, "sched_setaffinity": 203, "reboot": 169}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the numbers of system calls differ")
@pytest.mark.parametrize(
    "forbidden", [name if name == "sched_setaffinity" else pytest.param(name, marks=pytest.mark.slow) for name in CALLS]
)
def test_threads_share_a_core_only_if_the_system_call_filter_allows_it(forbidden, tmp_path):
    command = [sys.executable, "-c", FILTERED, str(CALLS[forbidden])]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=True)
    assert int(done.stdout) == (os.SCHED_BATCH if forbidden == "reboot" else os.SCHED_OTHER)
