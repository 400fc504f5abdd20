"""`jjq export --format delta`: updates a Delta table, once or continuously."""

import contextlib
import dataclasses
import sys
import time
from typing import Any

from jjq.cli import output
from jjq.cli.exits import Terminated, interrupt_on_sigterm
from jjq.cli.file_options import notifier, warnings_to
from jjq.cli.invocation import Invocation
from jjq.cli.progress import ReportProgress, progress_bar
from jjq.reports import DeltaExport

_REPORT_EVERY_S = 30.0


class _Progress:
    """Shows a bar on a terminal, and otherwise prints notes during a long run. The first rows of a run start it."""

    def __init__(self, title: str, as_json: bool) -> None:
        self._title = title
        self._as_json = as_json
        self._stack = contextlib.ExitStack()
        self._bar: ReportProgress | None = None
        self._reported_at = 0.0

    def __call__(self, done: int, total: int, step: str) -> None:
        now = time.monotonic()
        detail = f"{step}, {output.count(done, 'row')}"
        if self._bar is None:
            self._bar = self._stack.enter_context(progress_bar(self._title, quiet=self._as_json, in_bytes=False))
            self._reported_at = now
        self._bar(done, total, detail)
        if now - self._reported_at >= _REPORT_EVERY_S and (self._as_json or not sys.stderr.isatty()):
            notifier(as_json=self._as_json)(f"{self._title}: {detail}")
            self._reported_at = now

    def close(self) -> None:
        self._stack.close()
        self._bar = None


def export_delta(cli: Invocation, topic: str, location: str, *, follow: bool, **options: Any) -> None:
    """Run the export and print its results.

    `options` are those of `Store.follow_delta`. With `follow`, SIGTERM is the normal way to stop.
    """
    normal_stops = [Terminated] * follow
    with (
        contextlib.suppress(*normal_stops),
        interrupt_on_sigterm() as terminated,
        warnings_to(notifier(as_json=cli.json)),
        cli.open(wait_s=None if follow else 0) as store,
        contextlib.closing(_Progress(f"export {topic}", cli.json)) as progress,
    ):
        options["progress"] = progress
        runs = (
            store.follow_delta(topic, location, **options)
            if follow
            else [store.export_delta(topic, location, **options)]
        )
        is_behind = False
        for number, run in enumerate(runs):
            progress.close()
            has_caught_up = is_behind and not run.lag_seconds
            if number == 0 or has_caught_up or run.action != "none":
                cli.show({"format": "delta", **dataclasses.asdict(run)}, _summarize_run(run, with_lag=follow))
                sys.stdout.flush()
            is_behind = run.lag_seconds > 0
            if terminated.is_set():
                break


def _summarize_run(run: DeltaExport, *, with_lag: bool) -> str:
    text = f"{run.location} is up to date at version {run.version}"
    if run.action != "none":
        text = (
            f"{output.count(run.records, 'row')} {'appended' if run.action == 'append' else 'written'} to "
            f"{run.location} in {output.format_seconds(run.seconds)} (version {run.version})"
        )
    return f"{text}; lag {output.count(run.lag_records, 'record')}, {run.lag_seconds:.1f} s" if with_lag else text
