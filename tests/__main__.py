"""Runs one tier of the tests for `./run test`: `python -m tests [--fast | --all] [--[no-]coverage] [PYTEST ARGUMENTS]`.

Two pytest processes run in parallel, because one uses little more than one core. `sharing.py` divides the tests between
them, and each has its own Spark, temporary directories and report. The first process's output is shown live and the
second's after both exit; the last line gives the totals. A process that times out is aborted with a stack dump and
counts as a failure. With `--all` or `--coverage`, a coverage report precedes the totals.
"""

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

ROOT = Path(__file__).resolve().parents[1]
COVERAGE = ROOT / "build" / "coverage"
LONGEST_S = 3600.0
LONGEST_ALL_S = 8 * 3600.0  # --all includes the soak tests
LAST_S = 180.0  # time allowed to exit after writing the report, which follows the last test
END_S = 20.0  # time allowed for final output after a signal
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
            print(f"the {self.name} pytest run timed out; aborting it", file=sys.stderr, flush=True)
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


def run(*arguments: str, longest_s: float = LONGEST_S, last_s: float = LAST_S, coverage: Path | None = None) -> bool:
    """Run pytest in two processes with these arguments, print the totals, and return whether no test failed.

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
            runs.append(Run("first", shared, Path(name), live=True, measured=coverage is not None))
            runs.append(
                Run("second", [*shared, "--from-the-end"], Path(name), live=False, measured=coverage is not None)
            )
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
    given = [each for each in sys.argv[1:] if each not in ("--coverage", "--no-coverage")]
    measure = ("--all" in given or "--coverage" in sys.argv) and "--no-coverage" not in sys.argv
    try:
        longest = LONGEST_ALL_S if "--all" in given else LONGEST_S
        sys.exit(not run("--durations=15", *given, longest_s=longest, coverage=COVERAGE if measure else None))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
