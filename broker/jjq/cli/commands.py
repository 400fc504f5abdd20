"""The top-level command group, and shell completion."""

import click
lazy from click.shell_completion import shell_complete

import jjq
from jjq.cli import (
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
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Choice, Command, Group, global_options

COMPLETE_VARIABLE = "_JJQ_COMPLETE"


@click.command(cls=Command, examples=["jjq completion bash > ~/.jjq-completion.bash", 'eval "$(jjq completion zsh)"'])
@click.argument("shell", type=Choice(("bash", "zsh", "fish")), metavar="SHELL")
def completion(_: Invocation, shell: str) -> int:
    """Print a completion script for bash, zsh or fish.

    Source the script from your shell's startup file.
    """
    return shell_complete(root, {}, "jjq", COMPLETE_VARIABLE, f"{shell}_source")


SECTIONS: dict[str, list[click.Command]] = {
    "Topics and records": [topics.group, push.push, tail.tail, lookup.get, sql.sql, export.export, pipes.group],
    "Consumers": [
        subscribers.pop,
        subscribers.peek,
        subscribers.group,
        channels.group,
        groups.group,
        pubsub.publish,
        pubsub.subscribe,
    ],
    "Monitoring": [status.status, stats.stats, stats.top, segments.group, writers.group, transactions.group],
    "Maintenance and diagnostics": [
        maintenance.backup,
        maintenance.restore,
        maintenance.verify,
        maintenance.repair,
        maintenance.maintain,
        cluster.migrate,
        cluster.upgrade,
        cold.group,
        diagnostics.check,
        diagnostics.bench,
    ],
    "Broker": [serve.serve, tokens.group, cluster.group],
    "Spark": [jobs.job, jobs.demo, jobs.spark_jar],
    "Shell": [completion],
}


class _Root(Group):
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(f"{command.name:11}", command.get_short_help_str(100)) for command in commands])


def _print_version(context: click.Context, _: click.Parameter, is_requested: bool) -> None:
    if is_requested and not context.resilient_parsing:
        print(f"jjq {jjq.__version__}")
        context.exit()


root = _Root(
    "jjq",
    "A message log with a replayable history that is also a table.",
    commands=[*commands for commands in SECTIONS.values()],
    params=[
        *global_options(),
        click.Option(["--version"], is_flag=True, is_eager=True, callback=_print_version, help="Print the version."),
    ],
    epilog="Run `jjq COMMAND --help` or `jjq help COMMAND` for details and examples.",
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)
