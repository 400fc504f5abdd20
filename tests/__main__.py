"""Runs one tier of the tests for `./run test`: `python -m tests [--fast | --all] [--[no-]coverage] [PYTEST ARGUMENTS]`.

Several pytest processes run in parallel, because one uses little more than one core. `sharing.py` divides the tests
between them, and each has its own Spark, temporary directories and report. The first process's output is shown live and
the others' at the end; the last line gives the totals. A process that times out is aborted with a stack dump and counts
as a failure. With `--all` or `--coverage`, a coverage report precedes the totals.
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn
from xml.etree import ElementTree as ET

from tests.support.tiers import commit_seed

ROOT = Path(__file__).resolve().parents[1]
COVERAGE = ROOT / "build" / "coverage"
LONGEST_S = 3600.0
LONGEST_ALL_S = 8 * 3600.0  # --all includes the soak tests
LAST_S = 180.0  # time allowed to exit after writing the report, which follows the last test
END_S = 20.0  # time allowed for final output after a signal
PROCESS_BYTES = 4 << 30  # with its Spark, servers and stores
LOOK_S = 1.0
OUTCOMES = ("failed", "passed", "skipped")
COUNTED = ("tests", "failures", "errors", "skipped")  # attributes of a report


class Run:
    """One pytest process in its own process group. Its output goes to a file unless `live` is set."""

    def __init__(self, name: str, arguments: Sequence[str], directory: Path, live: bool, measured: bool) -> None:
        self.name = name
        self._report, self._said = directory / f"{name}.xml", directory / f"{name}.txt"
        command = [sys.executable, "-X", "faulthandler"]
        if measured:
            command += coverage_arguments("run", directory)
        command += ["-m", "pytest", f"--junitxml={self._report}", "-o", f"cache_dir=.pytest_cache/{name}", *arguments]
        with contextlib.nullcontext() if live else self._said.open("wb") as output:
            self._process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)

    def wait(self, deadline: float, last_s: float) -> None:
        """Wait for the process to exit, and abort it on timeout."""
        while self._process.poll() is None and time.monotonic() < deadline:
            if self._report.exists():
                deadline = min(deadline, time.monotonic() + last_s)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(LOOK_S)
        if self._process.poll() is None:
            print(f"pytest process {self.name} timed out; aborting it", file=sys.stderr, flush=True)
            self.end(signal.SIGABRT)  # faulthandler prints every thread's stack

    def end(self, how: signal.Signals) -> None:
        if self._process.poll() is None:
            self._process.send_signal(how)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(END_S)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def show(self) -> None:
        sys.stdout.flush()
        if self._said.exists():
            with self._said.open("rb") as said:
                shutil.copyfileobj(said, sys.stdout.buffer)
            sys.stdout.flush()

    def counts(self) -> Counter[str]:
        """Count passed, failed and skipped tests. A run that fails for another reason counts as one failed test."""
        found: Counter[str] = Counter()
        try:
            for suite in ET.parse(self._report).getroot().iter("testsuite"):
                tests, failures, errors, skipped = (int(suite.attrib[each]) for each in COUNTED)
                found.update(passed=tests - failures - errors - skipped, failed=failures + errors, skipped=skipped)
        except (OSError, ET.ParseError):  # pytest exited without a complete report
            found["failed"] = 1
        if self._process.returncode and not found["failed"]:
            found["failed"] = 1
        return found


def coverage_arguments(command: str, directory: Path) -> list[str]:
    return ["-m", "coverage", command, f"--rcfile={ROOT / 'pyproject.toml'}", f"--data-file={directory / 'coverage'}"]


def report_coverage(measured: Path, output: Path) -> None:
    """Merge the data of all processes, print the modules with unexercised lines, and write an HTML report."""
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    print(flush=True)
    for command, *options in (
        ("combine", "--quiet", str(measured)),
        ("report",),
        ("html", f"--directory={output}/html"),
    ):
        subprocess.run([sys.executable, *coverage_arguments(command, output), *options], cwd=ROOT, check=False)


def process_count() -> int:
    """One process for each core, as far as the memory allows, and at least two."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return max(2, min(cores, memory // PROCESS_BYTES))


def run(
    *arguments: str,
    processes: int = 2,
    longest_s: float = LONGEST_S,
    last_s: float = LAST_S,
    coverage: Path | None = None,
) -> bool:
    """Run pytest in several processes with these arguments, print the totals, and return whether no test failed.

    `coverage` is the directory for a coverage report.
    """
    began = time.monotonic()
    deadline = began + longest_s
    runs: list[Run] = []
    with tempfile.TemporaryDirectory(prefix="jjq-tests-") as name:
        share = Path(name) / "share"
        share.mkdir()
        shared = ["-p", "tests.support.sharing", f"--share={share}", *arguments]
        try:
            for number in range(processes):
                own = [*shared, "--from-the-end"] if number % 2 else shared
                runs.append(Run(str(number + 1), own, Path(name), live=number == 0, measured=coverage is not None))
            for each in runs:
                each.wait(deadline, last_s)
        finally:
            for each in runs:
                each.end(signal.SIGINT)
                each.show()
        total = sum((each.counts() for each in runs), Counter())
        if total.total() < len(list(share.iterdir())):  # a test was claimed but has no result
            total["failed"] = max(1, total["failed"])
        if coverage is not None:
            report_coverage(Path(name), coverage)
    print()  # an aborted run leaves its last line unfinished
    said = ", ".join(f"{total[what]} {what}" for what in OUTCOMES if total[what]) or "no tests ran"
    print(f"=== {said} in {time.monotonic() - began:.2f}s ===", flush=True)  # matches pytest's summary line
    return not total["failed"]


def _terminated(*_: object) -> NoReturn:
    sys.exit(128 + signal.SIGTERM)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _terminated)
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--coverage", action=argparse.BooleanOptionalAction, default="--all" in sys.argv)
    parser.add_argument("--processes", type=int, choices=range(1, 257), metavar="N", default=process_count())
    parser.add_argument("--sample-seed", type=int, default=commit_seed(ROOT))  # the same for all processes
    options, given = parser.parse_known_args()
    given = ["--durations=15", f"--sample-seed={options.sample_seed}", *given]
    print(f"Running with --sample-seed={options.sample_seed} --processes={options.processes}", flush=True)
    try:
        longest = LONGEST_ALL_S if "--all" in given else LONGEST_S
        coverage = COVERAGE if options.coverage else None
        sys.exit(not run(*given, processes=options.processes, longest_s=longest, coverage=coverage))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
