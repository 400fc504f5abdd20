"""The top-level command group, and shell completion."""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import click
lazy from click.shell_completion import shell_complete

import jjq
from jjq.base.imports import hide_lazy_imports
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Choice, Command, Group, global_options
lazy from jjq.cli import (
    channels,
    cluster,
    cold,
    diagnostics,
    export,
    groups,
    jobs,
    lookup,
    maintenance,
    pipes,
    pubsub,
    push,
    segments,
    serve,
    sql,
    stats,
    status,
    subscribers,
    tail,
    tokens,
    topics,
    transactions,
    writers,
)

__dir__ = hide_lazy_imports(globals())

COMPLETE_VARIABLE = "_JJQ_COMPLETE"


@click.command(cls=Command, examples=["jjq completion bash > ~/.jjq-completion.bash", 'eval "$(jjq completion zsh)"'])
@click.argument("shell", type=Choice(("bash", "zsh", "fish")), metavar="SHELL")
def completion(_: Invocation, shell: str) -> int:
    """Print a completion script for bash, zsh or fish.

    Source the script from your shell's startup file.
    """
    return shell_complete(root, {}, "jjq", COMPLETE_VARIABLE, f"{shell}_source")


class Entry(NamedTuple):
    """A top-level command. `jjq --help` shows its summary without importing it."""

    load: Callable[[], click.Command]
    summary: str  # the first sentence of the command's own help


SECTIONS = {
    "Topics and records": {
        "topic": Entry(lambda: topics.group, "Create, inspect, change and delete topics."),
        "push": Entry(lambda: push.push, "Append records from files, directories or standard input."),
        "tail": Entry(lambda: tail.tail, "Print the last records of a topic, a range, or new records."),
        "get": Entry(lambda: lookup.get, "Print the current row of each key."),
        "sql": Entry(lambda: sql.sql, "Query topics with DuckDB's SQL."),
        "export": Entry(
            lambda: export.export, "Write a range of records as Parquet, JSON Lines or CSV, or update a Delta table."
        ),
        "pipe": Entry(lambda: pipes.group, "Manage pipes, which decode JSON, Avro or Protobuf records into a table."),
    },
    "Consumers": {
        "pop": Entry(lambda: subscribers.pop, "Take a subscriber's next records and advance its cursor."),
        "peek": Entry(lambda: subscribers.peek, "Print a subscriber's next record without advancing its cursor."),
        "subscriber": Entry(lambda: subscribers.group, "Manage subscribers, which are durable cursors on a topic."),
        "channel": Entry(lambda: channels.group, "Manage channels, which share records among consumers."),
        "group": Entry(lambda: groups.group, "Inspect, reset and delete Kafka consumer groups."),
        "publish": Entry(lambda: pubsub.publish, "Send a message to the current subscriptions."),
        "subscribe": Entry(lambda: pubsub.subscribe, "Print published messages as they arrive."),
    },
    "Monitoring": {
        "status": Entry(lambda: status.status, "Show the lag and problems of jobs, pipes and consumers."),
        "stats": Entry(lambda: stats.stats, "Print statistics for topics, consumers and maintenance."),
        "top": Entry(lambda: stats.top, "Show live statistics and rates; press q to quit."),
        "segment": Entry(lambda: segments.group, "Inspect the files that hold the records."),
        "writer": Entry(lambda: writers.group, "Inspect Spark queries, Delta exports and other exactly-once writers."),
        "transaction": Entry(lambda: transactions.group, "Abort the Kafka transactions that `jjq stats` lists."),
    },
    "Maintenance and diagnostics": {
        "backup": Entry(lambda: maintenance.backup, "Copy a directory store while it is in use."),
        "restore": Entry(lambda: maintenance.restore, "Create a directory store from a backup."),
        "verify": Entry(lambda: maintenance.verify, "Check a store's checksums, catalog and offsets."),
        "repair": Entry(lambda: maintenance.repair, "Recover intact data and quarantine damaged files."),
        "maintain": Entry(
            lambda: maintenance.maintain, "Roll, compact and archive segments, apply retention and clean up."
        ),
        "migrate": Entry(lambda: cluster.migrate, "Move a directory store to PostgreSQL and object storage."),
        "upgrade": Entry(lambda: cluster.upgrade, "Raise a store to the latest format now."),
        "cold": Entry(lambda: cold.group, "Keep history in object storage."),
        "check": Entry(lambda: diagnostics.check, "Run a crash test."),
        "bench": Entry(lambda: diagnostics.bench, "Measure throughput and latency on this machine."),
    },
    "Broker": {
        "serve": Entry(
            lambda: serve.serve, "Serve a store over Arrow Flight, HTTP and any other protocol that is given a port."
        ),
        "token": Entry(lambda: tokens.group, "Create, list, rotate and revoke access tokens."),
        "cluster": Entry(lambda: cluster.group, "Inspect the brokers of a shared store."),
    },
    "Spark": {
        "job": Entry(lambda: jobs.job, "Run a bundled Spark job on this machine, or list the status of all jobs."),
        "demo": Entry(lambda: jobs.demo, "Stream a year of flights through Spark and check the result."),
        "spark-jar": Entry(lambda: jobs.spark_jar, "Write the jar of the Spark SQL catalog."),
    },
    "Shell": {
        "completion": Entry(lambda: completion, "Print a completion script for bash, zsh or fish."),
    },
}
_ENTRIES = {**section for section in SECTIONS.values()}


class _Commands(Mapping[str, click.Command]):
    """The commands by name. Each is imported when it is looked up."""

    def __getitem__(self, name: str) -> click.Command:
        return _ENTRIES[name].load()

    def __iter__(self) -> Iterator[str]:
        return iter(_ENTRIES)

    def __len__(self) -> int:
        return len(_ENTRIES)


class _Root(Group):
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, entries in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(f"{name:11}", entry.summary) for name, entry in entries.items()])


def _print_version(context: click.Context, _: click.Parameter, is_requested: bool) -> None:
    if is_requested and not context.resilient_parsing:
        print(f"jjq {jjq.__version__}")
        context.exit()


root = _Root(
    "jjq",
    "A message log with a replayable history that is also a table.",
    commands=_Commands(),
    params=[
        *global_options(),
        click.Option(["--version"], is_flag=True, is_eager=True, callback=_print_version, help="Print the version."),
    ],
    epilog="Run `jjq COMMAND --help` or `jjq help COMMAND` for details and examples.",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)
