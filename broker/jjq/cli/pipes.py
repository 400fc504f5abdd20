"""`jjq pipe`: pipes, which decode a topic of JSON, Avro or Protobuf into a table."""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import click
import pyarrow as pa

import jjq
from jjq.cli import arguments, output
from jjq.cli.exits import ERROR, OK, interrupt_on_sigterm
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.overview import pipe_blocks
from jjq.cli.parsing import Group, option
from jjq.pipe_settings import DECIMALS, EPOCH_UNITS, FORMATS, describe_rebuild

group = Group("pipe", "Manage pipes, which decode JSON, Avro or Protobuf records into a table.")
_pipe = click.argument("pipe")
_OPTIONS = [
    option("--format", "Format of the source's values.  [default: json]", FORMATS),
    option("--registry URL", "Schema registry. Credentials come from $JJQ_REGISTRY_USER_INFO or _TOKEN."),
    option("--proto FILE", "For Protobuf without a registry: a .proto file or a descriptor set."),
    option("--proto-path DIR", "Folder with the imports of the .proto file; repeatable.", multiple=True),
    option("--message NAME", "The Protobuf message type.  [default: the file's only one]"),
    option(
        "--key COLUMNS",
        "Comma-separated columns that identify a row. A null value then deletes its key.",
        lambda text: [name.strip() for name in text.split(",")],
    ),
    option("--sequence-by COLUMN", "The column that orders the changes of a key."),
    option("--history TIME", "How long the target keeps replaced and deleted rows."),
    option("--partitions N", "Partitions of a new target.  [default: as in the source]", arguments.positive),
    option(
        "--column NAME:TYPE", "Declare a column instead of inferring it; repeatable.", arguments.column, multiple=True
    ),
    option("--epoch-unit", "Unit of the numbers in timestamp columns. Without it, they do not fit.", EPOCH_UNITS),
    option(
        "--timezone ZONE", "Zone of the times that have none, such as Europe/Paris.  [default: UTC in declared columns]"
    ),
    option(
        "--max-columns N", "Limit for inferred columns; 0 fixes the schema.  [default: 500]", arguments.non_negative
    ),
    option(
        "--on-error",
        "What a record that does not fit does. With rescue, it becomes a row with the odd values in _rescued.  "
        "[default: dead-letter; stop for a keyed target]",
        ("dead-letter", "stop", "rescue"),
    ),
    option("--placeholder TEXT", "Debezium's unavailable.value.placeholder, if the connector sets one."),
    option(
        "--allow-new-columns",
        "For Debezium: continue past a renamed, replaced or rounded column, or a new one with a default.",
    ),
    option("--decimals", "For Debezium without schemas: how the connector writes decimals.", DECIMALS),
]
_dead_letter_option = option("--dead-letter TOPIC", "Topic for the records that do not fit.  [default: NAME.dead]")
_unset_option = option(
    "--unset SETTING", "Restore a setting's default, as in --unset epoch-unit; repeatable.", multiple=True
)


def _setting_options(handler: Any) -> Any:
    return functools.reduce(lambda inner, add: add(inner), reversed(_OPTIONS), handler)


def _to_settings(
    column: Sequence[pa.Field], on_error: str | None, unset: Sequence[str] = (), **options: Any
) -> dict[str, Any]:
    """Convert command-line options to the library's pipe settings."""
    options |= {"schema": pa.schema(column) if column else None, "on_error": on_error and on_error.replace("-", "_")}
    options |= {name: options[name] or None for name in ("allow_new_columns", "proto_path")}
    defaults = dict.fromkeys("schema" if name == "column" else name.replace("-", "_") for name in unset)
    return defaults | {name: value for name, value in options.items() if value is not None}


def _to_document(pipe: jjq.PipeInfo) -> dict[str, Any]:
    return output.with_instants(pipe.to_dict(), "created_at")


def _show_pipes(cli: Invocation, pipes: Sequence[jjq.PipeInfo]) -> None:
    documents: list[Mapping[str, Any]] = [_to_document(pipe) for pipe in pipes]
    cli.show(documents, *pipe_blocks(documents, "no pipes; create one with `jjq pipe create SOURCE TARGET`"))


@group.command(
    examples=[
        "jjq pipe create orders orders-table --key id --on-error rescue",
        'jjq pipe create clicks clicks-table --format avro --registry "$SCHEMA_REGISTRY_URL"',
        "jjq pipe create shop.public.orders orders --format debezium",
        "jjq pipe create events events-table --column at:timestamp --epoch-unit ms",
    ]
)
@click.argument("source")
@click.argument("target")
@_setting_options
@_dead_letter_option
@option("--name NAME", "Name of the pipe.  [default: the target's]")
@arguments.start_option
@arguments.exist_ok_option
def create(cli: Invocation, source: str, target: str, **options: Any) -> None:
    """Create a pipe from a topic without a schema to a table.

    A missing target is created with the first rows. Brokers run pipes; without one, use `jjq pipe run`.
    """
    with cli.open() as store:
        pipe = store.create_pipe(source, target, **_to_settings(**options))
    advice = "" if cli.broker_url() else "; a broker runs it, or else `jjq pipe run`"
    cli.show(_to_document(pipe), f"pipe {pipe.name} decodes {pipe.source} into {pipe.target}{advice}")


@group.command(examples=["jjq pipe alter orders-table --on-error rescue --epoch-unit ms"])
@_pipe
@_setting_options
@_dead_letter_option
@_unset_option
def alter(cli: Invocation, pipe: str, **options: Any) -> None:
    """Change a pipe's settings for the records that follow.

    The pipe keeps its position, and the settings that you leave out. `--unset warnings` clears its warnings.
    """
    with cli.open() as store:
        info = store.alter_pipe(pipe, **_to_settings(**options))
    advice = f"; it is {info.state} until `jjq pipe resume {pipe}`" if info.state in ("stopped", "paused") else ""
    cli.show(_to_document(info), f"pipe {pipe} altered{advice}")


@group.command(examples=["jjq pipe rebuild orders-table --column at:timestamp --epoch-unit ms"])
@_pipe
@_setting_options
@_unset_option
@option("--accept-loss", "Rebuild even if that removes, changes or brings back rows, or removes columns.")
@option("--no-wait", "Only start the rebuild. A broker or `jjq pipe run` completes it.")
@option("--cancel", "Discard an unfinished rebuild instead.")
def rebuild(cli: Invocation, pipe: str, accept_loss: bool, no_wait: bool, cancel: bool, **options: Any) -> None:
    """Decode the source again, and replace the table and its dead letters.

    The present table stays in use until the new one has caught up. Settings that you leave out are kept.
    """
    with interrupt_on_sigterm(), cli.open(wait_s=None) as store:
        if cancel:
            store.cancel_rebuild(pipe)
            cli.show(_to_document(store.pipe(pipe)), f"pipe {pipe} is not being rebuilt")
            return
        info = _to_document(
            store.rebuild_pipe(pipe, accept_loss=accept_loss, wait=not no_wait, **_to_settings(**options))
        )
    report = describe_rebuild(info["rebuilt"]) if info["rebuilt"] and not info["rebuild"] else ""
    cli.show(info, *pipe_blocks([info]), report)


@group.command("list", examples=["jjq pipe list --json"])
def list_pipes(cli: Invocation) -> None:
    """List pipes with their lag, dead letters and problems."""
    with cli.open() as store:
        _show_pipes(cli, store.pipes())


@group.command(examples=["jjq pipe run", "jjq pipe run orders-table --follow"])
@click.argument("pipe", nargs=-1)
@option("-f --follow", "Keep running until interrupted.")
def run(cli: Invocation, pipe: Sequence[str], follow: bool) -> int:
    """Run all pipes, or the named ones, until they have caught up.

    Exits with code 1 if a pipe is stopped or delayed. With --broker, it waits while the broker runs them.
    """
    with interrupt_on_sigterm(), cli.open(maintenance=follow, wait_s=None) as store:
        pipes = store.run_pipes(pipe or None, follow=follow)
    _show_pipes(cli, pipes)
    return ERROR if any(info.problem or (info.rebuild or {}).get("problem") for info in pipes) else OK


@group.command(examples=["jjq pipe pause orders-table"])
@_pipe
def pause(cli: Invocation, pipe: str) -> None:
    """Pause a pipe; its source keeps the records that it has not read."""
    with cli.open() as store:
        store.pause_pipe(pipe)
        cli.show(_to_document(store.pipe(pipe)), f"pipe {pipe} paused")


@group.command(examples=["jjq pipe resume orders-table", "jjq pipe resume orders-table --skip"])
@_pipe
@option("--skip", "Send the record that stopped it to the dead letters, or pass over records that the source lost.")
def resume(cli: Invocation, pipe: str, skip: bool) -> None:
    """Resume a paused or stopped pipe."""
    with cli.open() as store:
        store.resume_pipe(pipe, skip=skip)
        cli.show(_to_document(store.pipe(pipe)), f"pipe {pipe} resumed")


@group.command(examples=["jjq pipe delete orders-table --yes"])
@_pipe
@arguments.yes_option
def delete(cli: Invocation, pipe: str, yes: bool) -> None:
    """Delete a pipe; its topics stay."""
    with cli.open() as store:
        info = store.pipe(pipe)
        confirm(
            yes,
            f"This deletes pipe {info.name}, so {info.target} gets no more rows from {info.source}. "
            f"Retention may then remove the records that it has not read, now {info.lag:,}.",
        )
        store.delete_pipe(pipe)
    cli.show(_to_document(info), f"pipe {pipe} deleted")
