"""`jjq backup`, `jjq restore`, `jjq verify`, `jjq repair` and `jjq maintain`."""

import contextlib
import re
import sys
import time

import click

from jjq.base.clock import parse_duration
from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.exits import DAMAGE, ERROR, OK, interrupt_on_sigterm
from jjq.cli.invocation import Invocation
from jjq.cli.output import count
from jjq.cli.parsing import Command, option
from jjq.cli.progress import progress_bar
from jjq.cli.usage import UsageError
lazy from jjq import recovery
lazy from jjq.reports import MaintenanceReport, Progress
lazy from jjq.server import logs, maintainer
lazy from jjq.server.settings import ServerSettings
lazy from jjq.store import Store

__dir__ = hide_lazy_imports(globals())

_BUSY_WAIT_S = 60.0


@click.command(cls=Command, local_only=True, examples=["jjq backup /mnt/backup/jjq --store /srv/jjq"])
@click.argument("directory")
@option("--check", "Also read the files that the backup already has, and replace damaged ones.")
@option("--accept-loss", "Delete records from the backup even if the store lost them through damage or a restore.")
def backup(cli: Invocation, directory: str, check: bool, accept_loss: bool) -> None:
    """Copy a directory store while it is in use.

    DIRECTORY must be new, empty or an earlier backup of this store, which is updated to match the store: records that
    were deleted since then leave the backup too. An interrupted run leaves the earlier backup usable.
    """
    with progress_bar("backup", quiet=cli.json) as progress:
        report = recovery.backup(cli.store_path(), directory, progress, check=check, accept_loss=accept_loss)
    cli.show(report.to_dict(), "\n".join(map(output.printable_text, str(report).splitlines())))


@click.command(
    cls=Command,
    local_only=True,
    compared_in="Undo or start again",
    examples=["jjq restore /mnt/backup/jjq --store /srv/jjq"],
)
@click.argument("backup")
def restore(cli: Invocation, backup: str) -> None:
    """Create a directory store from a backup.

    The store's directory must be new or empty. BACKUP may be read-only. To restore from a bucket, use `jjq cold restore`.
    """
    with progress_bar("restore", quiet=cli.json) as progress:
        report = recovery.restore_backup(backup, cli.store_path(), progress)
    cli.show(report.to_dict(), "\n".join(map(output.printable_text, str(report).splitlines())))


@click.command(cls=Command, examples=["jjq verify", "jjq verify --sample 10% --json"])
@option("--sample FRACTION", "Read only this fraction of the closed files, such as 10%.", arguments.fraction)
def verify(cli: Invocation, sample: float | None) -> int:
    """Check a store's checksums, catalog and offsets."""
    with progress_bar("verify", quiet=cli.json) as progress:
        if cli.broker_url() is None:  # by path, which works even if the store cannot be opened
            report = recovery.verify(cli.store_path(), progress, sample=sample)
        else:
            with cli.open() as store:
                report = store.verify(progress, sample=sample)
    cli.show(report.to_dict(), str(report))
    return OK if report.ok else DAMAGE


@click.command(cls=Command, local_only=True, examples=["jjq repair --store /srv/jjq"])
def repair(cli: Invocation) -> int:
    """Recover intact data and quarantine damaged files.

    Rebuilds the catalog if needed. Nothing is deleted.
    """
    with progress_bar("repair", quiet=cli.json) as progress:
        report = recovery.repair(cli.store_path(), progress)
    cli.show(report.to_dict(), str(report))
    return DAMAGE if report.lost or report.gone else OK


def _parse_grace_us(text: str) -> int | None:
    return 0 if re.fullmatch(r"0 ?s?", text) else parse_duration(text, "the grace period")


@click.command(cls=Command, examples=["jjq maintain --store /srv/jjq", "jjq maintain --follow --metrics-port 4752"])
@option(
    "--grace DURATION",
    "Delete files that have been obsolete for this long, such as 5min or 0, even if a backup of the catalog needs them.",
    _parse_grace_us,
)
@option("-f --follow", "Keep running as a service, until interrupted.")
@option("--metrics-port N", "With --follow, serve Prometheus metrics, without TLS or tokens.", arguments.non_negative)
@option("--metrics-host HOST", "Listen address of the metrics.", default="127.0.0.1")
def maintain(cli: Invocation, grace: int | None, follow: bool, metrics_port: int | None, metrics_host: str) -> int:
    """Roll, compact and archive segments, apply retention and clean up."""
    if follow and grace is not None:
        raise UsageError("--grace applies to one run, so it cannot be used with --follow")
    if follow:
        _run_service(cli, metrics_host, metrics_port)
        return OK
    if metrics_port is not None:
        raise UsageError("--metrics-port needs --follow")
    with cli.open() as store, progress_bar("maintain", quiet=cli.json) as progress:
        report = store.maintain(progress) if grace is None else _maintain_fully(store, progress, grace)
    work_done = [
        (f"{count(report.rolled, 'segment')} rolled", report.rolled),
        (f"{count(report.compacted, 'segment')} compacted into {report.compacted_into:,}", report.compacted),
        (
            f"{count(report.expired_records, 'record')} expired ({output.size(report.expired_bytes)})",
            report.expired_records,
        ),
        (f"{count(report.snapshots, 'snapshot')} written ({output.size(report.snapshot_bytes)})", report.snapshots),
        (f"{count(report.archived, 'file')} archived ({output.size(report.archived_bytes)})", report.archived),
        (f"{count(report.evicted, 'file')} evicted ({output.size(report.evicted_bytes)})", report.evicted),
        (f"{count(report.cold_deleted, 'file')} deleted from the cold store", report.cold_deleted),
        (f"{count(report.removed, 'file')} removed ({output.size(report.removed_bytes)})", report.removed),
        (f"{count(report.staged_reaped, 'abandoned staged file')} removed", report.staged_reaped),
        (f"{count(report.leftovers, 'leftover')} of exited processes removed", report.leftovers),
        (f"{count(report.objects, 'object')} removed", report.objects),
        (f"{count(report.reaped, 'ephemeral topic')} deleted", report.reaped),
    ]
    summary = "; ".join(text for text, number in work_done if number)
    if report.busy:
        summary = f"another process is maintaining this store; {summary or 'nothing was done'}"
    lines = [
        summary or "nothing was due",
        *(f"retention of {reason}" for reason in report.waiting),
        *(f"failed: {error}" for error in report.errors),
        *(f"left alone: {path}" for path in report.kept),
    ]
    cli.show(report.to_dict(), "\n".join(map(output.printable_text, lines)))
    return ERROR if report.errors else OK


def _maintain_fully(store: Store, progress: Progress | None, grace_us: int) -> MaintenanceReport:
    """Run maintenance with a grace period, and repeat it while another process is busy with part of the work.

    That process would not apply this grace period. The returned report has the summed counters of all runs.
    """
    report = store.maintain(progress, grace_us=grace_us)
    deadline = time.monotonic() + _BUSY_WAIT_S
    while report.busy and not report.errors and time.monotonic() < deadline:
        time.sleep(0.5)
        previous_report = report
        report = store.maintain(progress, grace_us=grace_us)
        for name, value in previous_report.to_dict().items():
            if type(value) is int:
                setattr(report, name, getattr(report, name) + value)
    if report.busy:
        report.errors.append("obsolete files may remain; run the command again when the other process has finished")
    return report


def _run_service(cli: Invocation, host: str, port: int | None) -> None:
    settings = ServerSettings(store=cli.store_path())
    logs.configure(settings)
    metrics = contextlib.nullcontext() if port is None else maintainer.serve_metrics(host, port)
    with contextlib.suppress(KeyboardInterrupt), interrupt_on_sigterm(), metrics as url, cli.open() as store:
        text = f"maintaining {settings.location}" + (f", with metrics at {url}" if url else "")
        cli.show({"store": settings.location, "metrics": url}, output.printable_text(text))
        sys.stdout.flush()
        maintainer.run(store)
