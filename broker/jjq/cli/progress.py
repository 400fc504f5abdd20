"""A progress bar on standard error, shown only on a terminal."""

import contextlib
import sys
from collections.abc import Callable, Iterator

lazy from rich import console, progress

from jjq.base.imports import hide_lazy_imports
from jjq.cli.output import printable_text

__dir__ = hide_lazy_imports(globals())

type ReportProgress = Callable[
    [int, int | None, str], None
]  # the amount done, the total if known, and a detail to display


@contextlib.contextmanager
def progress_bar(title: str, *, quiet: bool, in_bytes: bool = True) -> Iterator[ReportProgress]:
    """Yield a function that updates the bar. The bar is erased at the end."""
    if quiet or not sys.stderr.isatty():
        yield lambda *_: None
        return
    bar = progress.Progress(
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(20),
        progress.TaskProgressColumn(),
        *([progress.DownloadColumn(binary_units=True), progress.TransferSpeedColumn()] if in_bytes else []),
        progress.TimeRemainingColumn(),
        console=console.Console(stderr=True, markup=False, emoji=False, highlight=False),
        transient=True,
        redirect_stdout=False,
    )
    task = bar.add_task(printable_text(title), total=None)
    with bar:
        bar.console.show_cursor()  # a killed process could not restore a hidden cursor
        yield lambda done, total, detail: bar.update(
            task, completed=done, total=total, description=printable_text(f"{title} {detail}")
        )
