"""`jjq stats` and `jjq top`: store statistics."""

import contextlib
import os
import select
import sys
import time
from collections.abc import Iterator
lazy import termios
lazy import tty

import click
lazy from rich.console import Console
lazy from rich.live import Live
lazy from rich.text import Text

import jjq
from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation
from jjq.cli.job_tables import job_document
from jjq.cli.overview import Stats, stats_blocks, with_rates
from jjq.cli.parsing import Command, option
from jjq.system import posix

__dir__ = hide_lazy_imports(globals())


@click.command(cls=Command, compared_in="Inspect a store", examples=["jjq stats", "jjq stats flights --json"])
@click.argument("topic", required=False)
def stats(cli: Invocation, topic: str | None) -> int:
    """Print statistics for topics, consumers and maintenance."""
    with cli.open() as store:
        snapshot = store.stats(topic)
    cli.show(_to_document(snapshot), *stats_blocks(snapshot))
    return output.report_damage(snapshot["damaged"], as_json=cli.json)


@click.command(
    cls=Command, compared_in="Inspect a store", examples=["jjq top flights --interval 0.5", "jjq top --once --json"]
)
@click.argument("topic", required=False)
@option("--interval SECONDS", "Time between updates.", lambda text: arguments.seconds(text, 0.05, 3600), default="2")
@option("--once", "Print one snapshot after one interval, then exit.")
def top(cli: Invocation, topic: str | None, interval: float, once: bool) -> int:
    """Show live statistics and rates; press q to quit."""
    interactive = sys.stdin.isatty() and sys.stdout.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")
    with cli.open(wait_s=0 if once else None, quiet=True) as store:
        snapshots = _take_snapshots(store, topic)
        if interactive and posix.AVAILABLE and not (once or cli.json):
            return output.report_damage(_draw_until_quit(snapshots, interval)["damaged"], as_json=False)
        next(snapshots)  # the first snapshot has no rates
        while True:
            time.sleep(interval)
            snapshot = next(snapshots)
            if cli.json:
                print(output.to_json(_to_document(snapshot)), flush=True)
            else:
                print(
                    output.render(stats_blocks(snapshot, busiest_first=True)), end="\n" if once else "\n\n", flush=True
                )
            code = output.report_damage(snapshot["damaged"], as_json=cli.json)
            if once:
                return code


def _to_document(snapshot: Stats) -> Stats:
    hidden_topics = [output.with_instants(topic, "at") for topic in snapshot.get("hidden", [])]
    jobs = [job_document(job) for job in snapshot.get("jobs", [])]
    return output.with_instants(snapshot, "at") | {"hidden": hidden_topics, "jobs": jobs}


def _take_snapshots(store: jjq.Store, topic: str | None) -> Iterator[Stats]:
    previous_snapshot = None
    while True:
        snapshot = store.stats(topic)
        yield with_rates(snapshot, previous_snapshot)
        previous_snapshot = snapshot


def _draw_until_quit(snapshots: Iterator[Stats], interval: float) -> Stats:
    """Draw snapshots on the alternate screen until the user quits. Returns the last one."""
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(termios.tcsetattr, sys.stdin, termios.TCSADRAIN, termios.tcgetattr(sys.stdin))
        tty.setcbreak(sys.stdin)
        live = cleanup.enter_context(Live(console=Console(), screen=True, auto_refresh=False))
        while True:
            snapshot = next(snapshots)
            heading = [f"every {interval:g} s; press q to quit", *map(output.describe_damage, snapshot["damaged"])]
            frame = output.render(["\n".join(heading), *stats_blocks(snapshot, busiest_first=True)])
            live.update(Text.from_ansi(frame, no_wrap=True, overflow="ellipsis"), refresh=True)
            deadline = time.monotonic() + interval
            while (wait_s := deadline - time.monotonic()) > 0 and select.select([sys.stdin], [], [], wait_s)[0]:
                if os.read(sys.stdin.fileno(), 1) in (b"q", b"Q", b""):  # empty: the terminal was closed
                    return snapshot
