"""The portable path, run on a simulation of macOS."""

import errno
import fcntl
import os
import resource
import subprocess
import sys
import time
from pathlib import Path

import pytest

from jjq.system import platform
from tests.support.tiers import by_tier

simulated = pytest.mark.skipif(not platform.LINUX, reason="the whole suite takes the portable path here")


def on_darwin(*arguments):
    here = Path(__file__).parent
    environment = os.environ | {"PYTHONPATH": str(here / "darwin")}
    done = subprocess.run(
        [sys.executable, *arguments], cwd=here.parents[1], env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@simulated
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "selection", ["not broker and not shared", pytest.param("broker or shared", marks=pytest.mark.exhaustive)]
)
def test_the_contract_holds_on_the_portable_path(selection):
    tests = by_tier(default=["--fast", "tests/contract/test_push_and_read.py"], full=["tests/contract"])
    assert " passed" in on_darwin("-m", "pytest", "-q", "-p", "no:cacheprovider", *tests, "-k", selection)


@pytest.mark.slow
@simulated
def test_a_push_on_macos_flushes_the_drive_cache(tmp_path):
    script = """
import sys, jjq, sitecustomize
with jjq.open(sys.argv[1], maintenance=False) as store:
    topic = store.create_topic("t", sync="always")
    topic.push(b"first")
    sitecustomize.full_syncs.clear()
    topic.push(b"second")
    print(*sitecustomize.full_syncs)
"""
    synced = on_darwin("-c", script, str(tmp_path)).split()
    (segment,) = tmp_path.glob("topics/*/0/*.arrows")
    assert synced == [str(segment.stat().st_ino)]


@pytest.mark.slow
@simulated
def test_the_boot_id_on_macos_is_the_boot_session():
    script = "from jjq.system.platform import boot_id; print(boot_id())"
    assert on_darwin("-c", script).strip() == "0a1b2c3d-0000-4000-8000-123456789abc"


def test_the_fallback_boot_id_survives_sleep_but_not_a_reboot(monkeypatch):
    def boot_id_at(wall, uptime):
        with monkeypatch.context() as patch:
            patch.setattr(platform, "LINUX", False)
            patch.setattr(platform, "_sysctl", lambda name: b"")
            patch.setattr(time, "time", lambda: wall)
            patch.setattr(time, "clock_gettime", lambda clock: uptime)
            return platform.boot_id()

    assert boot_id_at(1000.5, 10) == boot_id_at(1060.5, 70) != boot_id_at(1060.5, 5)


def test_a_full_sync_falls_back_to_fsync_only_where_it_is_unsupported(monkeypatch):
    codes, synced = [errno.ENOTSUP, errno.EIO], []

    def fail(fd, command):
        raise OSError(codes.pop(0), "")

    with monkeypatch.context() as patch:
        patch.setattr(platform, "_F_FULLFSYNC", 51)
        patch.setattr(fcntl, "fcntl", fail)
        patch.setattr(os, "fsync", synced.append)
        platform.sync(7)
        with pytest.raises(OSError) as raised:
            platform.sync(8)
    assert (synced, raised.value.errno) == ([7], errno.EIO)


def test_the_file_limit_rises_under_a_ceiling_that_the_system_does_not_report(monkeypatch):
    limits = [256, resource.RLIM_INFINITY]

    def setrlimit(_, wanted):
        if wanted[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        limits[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(limits))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert platform.raise_open_file_limit(65_536) == 8192
