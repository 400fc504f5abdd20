"""The broker's end of one child process."""

import contextlib
import json
import os
import queue
import subprocess
import sys
import threading
from collections.abc import Mapping
from typing import IO, cast

from jjq.base import activity
from jjq.server import logs
from jjq.server.children.messages import ChildReport, ChildSetup, DutyAssignment, encode

_DRAIN_S = 0.2  # for the last output of a child that has ended


class ChildProcess:
    """Starts a child, and adds its log and its metrics to the broker's. Raises OSError or RuntimeError."""

    def __init__(self, setup: ChildSetup) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "jjq.server.children"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
            process_group=0,  # Ctrl-C reaches only the broker, which then stops its children
        )
        self.pid = self._process.pid
        self.has_reported = False
        self.unanswered_calls = 0  # calls of `exchange` since the last report
        self._input = cast(IO[bytes], self._process.stdin)
        self._reports = queue.SimpleQueue[ChildReport]()
        self._totals: Mapping[str, Mapping[str, float]] = {}
        self._readers: list[threading.Thread] = []
        activity.CHILDREN.add(running=1)
        try:
            for read, output in ((self._read_reports, self._process.stdout), (self._read_log, self._process.stderr)):
                reader = threading.Thread(target=read, args=(output,), name="jjq-child", daemon=True)
                reader.start()
                self._readers.append(reader)
        except RuntimeError:
            self.end(0)
            raise
        self._send(setup)

    def exchange(self, assignment: DutyAssignment) -> ChildReport | None:
        """Return the child's report on the previous assignment, or None if no report has arrived.

        `assignment` is sent only if no earlier assignment is unanswered, so that a child that hangs cannot fill its
        input and block the broker.
        """
        report = None
        if not self._reports.empty():
            report = self._reports.get()
            activity.add_difference(self._totals, report.totals)
            self._totals = report.totals
            self.has_reported = True
            self.unanswered_calls = 0
        if not self.unanswered_calls:
            self._send(assignment)
        self.unanswered_calls += 1
        return report

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def ask_to_stop(self) -> None:
        with contextlib.suppress(BrokenPipeError):
            self._input.close()

    def end(self, within_s: float) -> int:
        """Stop the child, or kill it after `within_s`. Return its exit status, which is negative for a signal."""
        self.ask_to_stop()
        try:
            status = self._process.wait(within_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            status = self._process.wait()
        for reader in self._readers:
            reader.join(_DRAIN_S)
        # Remove the child's unfinished work from the broker's gauges of running work.
        activity.add_difference(self._totals, {name: {"running": 0.0} for name in self._totals})
        activity.CHILDREN.add(running=-1)
        return status

    def _send(self, message: ChildSetup | DutyAssignment) -> None:
        with contextlib.suppress(BrokenPipeError):  # the supervisor notices that the child has ended
            self._input.write(encode(message))
            self._input.flush()

    def _read_reports(self, output: IO[bytes]) -> None:
        with output:
            for line in output:
                try:
                    self._reports.put(ChildReport(**json.loads(line)))
                except ValueError, TypeError:  # printed while Python started, or cut off by a kill
                    logs.relay(line, self.pid)

    def _read_log(self, output: IO[bytes]) -> None:
        with output:
            for line in output:
                logs.relay(line, self.pid)
