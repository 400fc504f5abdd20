"""`jjq cluster`, `jjq migrate` and `jjq upgrade`."""

import os
from dataclasses import asdict

import click

from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.parsing import Command, Group, option
from jjq.cli.progress import progress_bar
from jjq.cli.usage import UsageError
lazy from jjq import migration

__dir__ = hide_lazy_imports(globals())

group = Group("cluster", "Inspect the brokers of a shared store.")


@group.command(examples=["jjq cluster status --store postgresql://db/events", "jjq cluster status --broker jjq://a,b"])
def status(cli: Invocation) -> None:
    """List the live brokers."""
    with cli.open() as store:
        brokers = store.brokers()
    rows = [
        {
            "FLIGHT": broker.flight,
            "HTTP": broker.http,
            "VERSION": broker.version,
            "STARTED": output.ago(broker.started_at),
            "CLIENTS": broker.clients,
            "CACHE": output.size(broker.cache_bytes),
        }
        for broker in brokers
    ]
    cli.show(
        [output.with_instants(asdict(broker), "started_at") for broker in brokers],
        output.Table(rows, "no registered brokers; `jjq serve --store postgresql://HOST/DATABASE` starts one"),
    )


@click.command(
    cls=Command, local_only=True, examples=["jjq migrate /srv/jjq postgresql://db/events --data s3://bucket/jjq"]
)
@click.argument("directory")
@click.argument("url")
@option("--data URL", "Object storage for the records.  [default: $JJQ_DATA]")
def migrate(cli: Invocation, directory: str, url: str, data: str | None) -> None:
    """Move a directory store to PostgreSQL and object storage.

    Close the store everywhere first. Run the command again to resume after an interruption. Afterwards the directory
    keeps its files but no longer opens.
    """
    if not (data := data or os.environ.get("JJQ_DATA")):
        raise UsageError("say where the records go, as in --data s3://bucket/prefix")
    with progress_bar("migrate", quiet=cli.json) as progress:
        report = migration.migrate(directory, url, data=data, progress=progress)
    skipped_text = f", and {report.skipped:,} had been copied before" if report.skipped else ""
    cli.show(
        asdict(report),
        f"migrated {output.count(report.topics, 'topic')} to {report.store}; "
        f"copied {output.count(report.copied, 'file')} ({output.size(report.copied_bytes)}){skipped_text}",
    )


@click.command(cls=Command, local_only=True, examples=["jjq upgrade --store postgresql://db/events --yes"])
@arguments.yes_option
def upgrade(cli: Invocation, yes: bool) -> None:
    """Raise a store to the latest format now.

    Its first write or `jjq maintain` does the same. Earlier releases then refuse the store; see docs/upgrading.md.
    """
    location = cli.store_path()
    confirm(yes, "jjq 0.18.0 and earlier will no longer open this store, and this cannot be undone.")
    old_format, new_format = migration.upgrade(location)
    text = (
        f"the store already has format {new_format}"
        if old_format == new_format
        else f"raised the format from {old_format} to {new_format}"
    )
    cli.show({"previous_format": old_format, "format": new_format}, text)
