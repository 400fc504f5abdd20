"""A pytest plugin that adapts pytest-xdist to these tests."""

import contextlib
import fcntl
import os
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

PROCESS_BYTES = 4 << 30  # with its Spark, servers and stores
REASON_CHARACTERS = 1000
CONNECT_LOCK = Path(__file__).with_name("ports.py")  # any file that nothing else locks


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_xdist_auto_num_workers() -> int:
    """One process for each core, as far as the memory allows, and at least two."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return max(2, min(cores, memory // PROCESS_BYTES))


@contextlib.contextmanager
def _in_turn(path: Path) -> Iterator[None]:
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a forked child may still have the file open


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Every process collects every file. They take turns, so that only the first compiles it."""
    with _in_turn(collector.path) if isinstance(collector, pytest.Module) else contextlib.nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems() -> Generator[None, Any, Any]:
    """With --all, Hypothesis parses every module for constants here. The first process saves them for the others."""
    with _in_turn(Path(__file__)):
        return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # first, so that the wait does not count towards the test's timeout
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    """A local Spark Connect session always uses port 15002, so only one can run at a time."""
    with _in_turn(CONNECT_LOCK) if item.get_closest_marker("connect") else contextlib.nullcontext():
        return (yield)


class _FailurePrinter:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            terminal = self._config.get_terminal_writer()
            reason = str(getattr(report.longrepr, "reprcrash", None) or report.longrepr)
            terminal.line(f"\nFAILED {report.nodeid}\n{reason[:REASON_CHARACTERS]}", red=True)
            terminal.flush()


def pytest_configure(config: pytest.Config) -> None:
    """Print each failure of a parallel run at once. Its traceback follows at the end."""
    if config.getoption("numprocesses", None):
        config.pluginmanager.register(_FailurePrinter(config))


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable() -> Generator[None, Any, Any]:
    """Escape lone surrogates, which tests of bad input print. A worker dies if its report is not valid UTF-8."""
    return _escaped((yield))


def _escaped(value: Any) -> Any:
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, dict):
        return {_escaped(key): _escaped(item) for key, item in value.items()}
    return type(value)(map(_escaped, value)) if type(value) in (list, tuple) else value
