"""Shared test setup: test order, temporary files and Hypothesis settings."""

import gc
import importlib.util
import os
import shutil
import signal
import sys
import tempfile
import threading
from collections.abc import Generator
from multiprocessing import util
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.tiers import by_tier

# Failed assertions in helpers show their values too. The plugins among them are already rewritten.
_HELPERS = {f"tests.support.{path.stem}" for path in Path(__file__).with_name("support").glob("*.py")}
pytest.register_assert_rewrite(*_HELPERS - sys.modules.keys())
pytest_plugins = ["tests.support.cli", "tests.support.service_fixtures", "tests.support.shared"]

# These directories run after all others, so that a simple mistake shows before Spark starts.
RUN_LAST = ("property", "crash", "spark")
CONNECT_MODULES = ("grpc", "grpc_status", "zstandard")

# Deadlines and limits on generation time are timing assertions, which fail on a busy machine and say nothing about the
# code.
UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])

# Test stores sync thousands of times, so they live in memory if there is room. Tests check syncs by recording them and
# injecting failures, which needs no real disk.
MEMORY = Path("/dev/shm")
ROOM_BYTES = 4 << 30


def pytest_configure(config: pytest.Config) -> None:
    # NumPy's thread pool spins at import, which costs every child process about 40 ms of CPU.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    # A shell starts background jobs with SIGINT ignored, which the commands that tests interrupt would inherit.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    _configure_hypothesis()
    _configure_temporary_directory(config)
    _keep_garbage_from_forked_children()


def _configure_hypothesis() -> None:
    # With --all, the examples follow --sample-seed.
    examples = by_tier(default=20, full=100)
    is_fixed = by_tier(default=True, full=False)
    settings.register_profile("jjq", UNTIMED, max_examples=examples, derandomize=is_fixed, print_blob=True)
    settings.load_profile("jjq")
    if is_fixed:
        # Hypothesis also draws the constants of all imported source files. The examples would change with each commit
        # and each selection of tests, and a new checkout would first spend seconds to parse the files.
        providers._get_local_constants = lambda: providers._local_constants


def _configure_temporary_directory(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):  # pytest-xdist has given this process a directory inside the run's
        tempfile.tempdir = tempfile.mkdtemp(dir=Path(config.option.basetemp).parent)
    if config.option.basetemp is not None:
        return
    in_memory = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free >= ROOM_BYTES
    # Always use a private directory, because tests check for leftover files and another run may be in progress.
    room = Path(tempfile.mkdtemp(prefix="jjq-test-", dir=MEMORY if in_memory else None))
    config.option.basetemp = room / "base"  # pytest empties it
    (room / "temporary").mkdir()
    tempfile.tempdir = str(room / "temporary")
    # Run after multiprocessing's last finalizer (priority -100), which removes its own directory inside this one.
    util.Finalize(None, shutil.rmtree, args=(room,), kwargs={"ignore_errors": True}, exitpriority=-200)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Free the memory of a test's files once all its fixtures have ended."""
    directory = getattr(item, "funcargs", {}).get("tmp_path")
    yield
    if directory is not None and directory.is_relative_to(MEMORY):
        shutil.rmtree(directory, ignore_errors=True)
        # Otherwise pytest gives the path to a later test, while long-lived processes still know the old store by it.
        directory.mkdir(exist_ok=True)


def _keep_garbage_from_forked_children() -> None:
    """In a forked child, the destructors of earlier tests' gRPC and DuckDB objects would hang or crash."""
    was_enabled: dict[int, bool] = {}  # by thread

    def pause() -> None:
        was_enabled[threading.get_ident()] = gc.isenabled()
        gc.disable()

    def resume() -> None:
        if was_enabled.pop(threading.get_ident()):
            gc.enable()

    os.register_at_fork(after_in_child=gc.freeze)
    os.register_at_fork(before=pause, after_in_parent=resume, after_in_child=resume)


def pytest_collection() -> None:
    gc.disable()  # collecting tests creates millions of objects, and little garbage


def pytest_collection_finish() -> None:
    # The collected tests live until the run ends. Without this, every full garbage collection scans them again.
    gc.collect()
    gc.freeze()
    gc.enable()


def _directory(item: pytest.Item) -> str:
    """The test's directory under tests/, or "" if the test is at the top level or outside tests/."""
    parts = item.nodeid.partition("::")[0].split("/")
    return parts[1] if len(parts) > 2 and parts[0] == "tests" else ""


# Runs first so that -m, which deselects in the same hook, sees the `crash` marker.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if _directory(item) == "crash":
            item.add_marker(pytest.mark.crash)
        if item.get_closest_marker("connect") and not all(map(importlib.util.find_spec, CONNECT_MODULES)):
            item.add_marker(pytest.mark.skip(reason="needs Spark Connect: pip install 'pyspark[connect]'"))

    def rank(item: pytest.Item) -> int:
        directory = _directory(item)
        if item.config.option.core and directory == "spark":
            return -2  # the longest test starts first, so that no process waits for it at the end
        return RUN_LAST.index(directory) if directory in RUN_LAST else -1

    # The sort is stable, so a file's tests stay together and its module fixtures are built once.
    items.sort(key=rank)
