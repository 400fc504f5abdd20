"""`jjq status`: the lag, state and problems of everything that reads a topic."""

import contextlib
from typing import Any

import click

from jjq.base.imports import hide_lazy_imports
from jjq.base.names import check_name
from jjq.cli import output
from jjq.cli.invocation import Invocation
from jjq.cli.job_tables import reader_blocks
from jjq.cli.parsing import Command, option
from jjq.errors import Forbidden, TopicDeleted, TopicNotFound
lazy from jjq.store import Store

__dir__ = hide_lazy_imports(globals())


@click.command(
    cls=Command, compared_in="Inspect a store", examples=["jjq status", "jjq status flights --problems --json"]
)
@click.argument("topic", required=False)
@option("--problems", "Include only those that need attention.")
def status(cli: Invocation, topic: str | None, problems: bool) -> int:
    """Show the lag and problems of jobs, pipes and consumers.

    It lists Spark queries, Delta exports, pipes, subscribers, channels and Kafka groups, or only those that use TOPIC.
    """
    with cli.open() as store:
        reports = _permitted_stats(store) if topic is None else [_stats(store, check_name(topic, "topic"))]
    readers_by_id = {(reader["kind"], reader["id"]): reader for stats in reports for reader in stats["readers"]}
    readers = [reader for reader in readers_by_id.values() if reader["problems"] or not problems]
    readers.sort(key=lambda reader: (not reader["problems"], reader["name"], reader["id"]))
    cli.show(readers, *reader_blocks(readers, "no problems" if problems else "no jobs, pipes or consumers"))
    return output.report_damage([*stats["damaged"] for stats in reports], as_json=cli.json)


def _stats(store: Store, topic: str | None) -> dict[str, Any]:
    return store.backend.stats(topic, with_space=False)


def _permitted_stats(store: Store) -> list[dict[str, Any]]:
    """Return the store's statistics, or those of each topic that a limited token may read."""
    try:
        return [_stats(store, None)]
    except Forbidden:
        reports = []
        for topic in store.topics():
            with contextlib.suppress(Forbidden, TopicDeleted, TopicNotFound):
                reports.append(_stats(store, topic.name))
        if not reports:
            raise
        return reports
