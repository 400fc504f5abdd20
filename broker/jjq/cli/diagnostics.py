"""`jjq check` and `jjq bench`: a crash test and a quick benchmark."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from jjq.base.checks import parse_size
from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.exits import DAMAGE, OK
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Command, option
lazy from jjq.cli import crash_check
lazy from jjq.cli.bench import measure

__dir__ = hide_lazy_imports(globals())


def _parse_duration(text: str) -> float:
    return arguments.seconds(text, 0.01, 86_400)


@contextlib.contextmanager
def _test_store(cli: Invocation) -> Iterator[Path | str]:
    """Yield the store given by --store, or a temporary one on the same disk as the default store."""
    path = cli.store_path()
    if cli.store or isinstance(path, str):
        cli.open().close()  # fails unless the store exists
        yield path
        return
    parent = path.absolute().parent
    with tempfile.TemporaryDirectory(prefix="jjq-trial-", dir=parent if os.access(parent, os.W_OK) else None) as name:
        yield Path(name) / "store"


@click.command(
    cls=Command,
    local_only=True,
    examples=["jjq check --seconds 60 --producers 4 --consumers 4", "jjq check --store /srv/jjq --no-kills"],
)
@option("--seconds SECONDS", "Duration of the test.", _parse_duration, default="10")
@option("--producers N", "Number of producer processes.", arguments.positive, default=2)
@option("--consumers N", "Number of consumer processes.", arguments.positive, default=2)
@option("--no-kills", "Do not kill the processes.")
def check(cli: Invocation, no_kills: bool, **options: Any) -> int:
    """Run a crash test.

    Kills producers and consumers repeatedly, and verifies that every record arrives once, intact and in order.
    Uses a temporary store, or a temporary topic if --store is given.
    """
    with _test_store(cli) as path:
        report = crash_check.check(path, kills=not no_kills, **options)
    cli.show(report.to_dict(), "\n".join(map(output.printable_text, str(report).splitlines())))
    return OK if report.ok else DAMAGE


@click.command(cls=Command, local_only=True, examples=["jjq bench --size 1KB --seconds 3"])
@option("--size value_bytes SIZE", "Record size in bytes.", parse_size, default=100)
@option("--seconds SECONDS", "Duration of each measurement.", _parse_duration, default="1")
def bench(cli: Invocation, **options: Any) -> None:
    """Measure throughput and latency on this machine.

    Uses a temporary store, or temporary topics if --store is given.
    """
    with _test_store(cli) as path:
        figures = list(measure(path, **options))
    rows = [
        {
            "TEST": figure.what,
            "RESULT": output.format_measurement(figure.value, figure.unit),
            "BASELINE": figure.peer and output.format_measurement(figure.peer, figure.unit),
            "RATIO": figure.peer and f"{figure.value / figure.peer:.2f}",
            "BASELINE METHOD": figure.peer_is,
        }
        for figure in figures
    ]
    cli.show([figure.to_dict() for figure in figures], output.Table(rows))
