"""`jjq cold`: history in object storage."""

from typing import Any

import click

from jjq.base.clock import format_duration
from jjq.base.imports import hide_lazy_imports
from jjq.cli import output
from jjq.cli.exits import DAMAGE, ERROR, OK
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Group, option
from jjq.cli.progress import progress_bar
from jjq.errors import InvalidArgument
lazy from jjq import recovery
lazy from jjq.storage.bucket.object_url import check_url

__dir__ = hide_lazy_imports(globals())

group = Group("cold", "Keep history in object storage.")
_NOT_SET = "no cold store is set; run `jjq cold set URL`"
_adopt_option = option(
    "--adopt", "Take the objects over from another copy of the store, which must no longer be in use."
)


@group.command("set", local_only=True, examples=["jjq cold set s3://bucket/prefix", "jjq cold set /mnt/archive"])
@click.argument("url")
@_adopt_option
def set_url(cli: Invocation, url: str, adopt: bool) -> int:
    """Check access to a URL and archive sealed segments there.

    URL is an s3, gs, abfs, hdfs or file URL without credentials. Local copies stay until a topic's --local-retention or
    --local-retention-bytes is exceeded.
    """
    check_url(url)  # before creating a store
    with cli.open(create=True) as store:
        store.set_cold_store(url, adopt=adopt)
        return _show_status(cli, store.cold_status())


@group.command(examples=["jjq cold status --json"])
def status(cli: Invocation) -> int:
    """Show local and cold bytes and the upload backlog."""
    with cli.open() as store:
        return _show_status(cli, store.cold_status())


@group.command(local_only=True, examples=["jjq cold grace 8d"])
@click.argument("period")
def grace(cli: Invocation, period: str) -> int:
    """Set how long obsolete objects stay in the bucket.

    The default is a day. Backups of a shared store's database, and of a directory with a cold store, refer to these
    objects. Choose more than the age of the oldest backup that you may restore.
    """
    with cli.open() as store:
        store.set_cold_grace(period)
        return _show_status(cli, store.cold_status())


@group.command(local_only=True, examples=["jjq cold adopt --store /srv/jjq"])
def adopt(cli: Invocation) -> int:
    """Make a moved or restored store the owner of its objects.

    Only the owner uploads, evicts and deletes. No other copy of the store may remain in use.
    """
    with cli.open() as store:
        if (url := store.cold_status()["url"]) is None:
            raise InvalidArgument(_NOT_SET)
        store.set_cold_store(url, adopt=True)
        return _show_status(cli, store.cold_status())


@group.command(
    local_only=True,
    compared_in="Undo or start again",
    examples=["jjq cold restore s3://bucket/prefix --store /srv/jjq --adopt"],
)
@click.argument("url")
@_adopt_option
def restore(cli: Invocation, url: str, adopt: bool) -> int:
    """Rebuild a store's archived history in an empty directory.

    Only metadata is downloaded. Consumers that retention waits for restart at the oldest record; other consumers and
    writers are not restored. If the store had tokens, a broker refuses every client until you create new ones.
    """
    if isinstance(cli.store_path(), str):
        raise InvalidArgument("a bucket alone cannot restore a shared store; restore its PostgreSQL backup instead")
    with progress_bar("restore", quiet=cli.json) as progress:
        report = recovery.restore(url, cli.store_path(), progress, adopt=adopt)
    cli.show(report.to_dict(), "\n".join(map(output.printable_text, str(report).splitlines())))
    return DAMAGE if report.lost or report.skipped else OK


def _show_status(cli: Invocation, cold_status: dict[str, Any]) -> int:
    if cold_status["url"] is None:
        cli.show(cold_status, _NOT_SET)
        return OK
    summary = {
        "cold store": cold_status["url"],
        "state": cold_status["warning"] or "ok",
        "local": output.size(cold_status["local_bytes"]),
        "cold": output.size(cold_status["cold_bytes"]),
        "backlog": f"{output.size(cold_status['backlog_bytes'])} in {output.count(cold_status['backlog_files'], 'file')}",
        "awaiting deletion": output.size(cold_status["dead_bytes"]),
        "grace period": format_duration(cold_status["grace_us"]),
    }
    rows = [
        {
            "TOPIC": topic["name"],
            **{name.upper(): output.size(topic[f"{name}_bytes"]) for name in ("local", "cold", "backlog")},
        }
        for topic in cold_status["topics"]
    ]
    cli.show(cold_status, output.format_pairs(summary), output.Table(rows, "no topics"))
    return ERROR if cold_status["warning"] else OK
