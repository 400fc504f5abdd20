"""Flags the writers whose targets may have been restored, because a rebuild can lose the versions that show it."""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from jjq.directory.repair.catalog_rows import KnownBatch
from jjq.history.queries import WrittenTopic
from jjq.history.run_ids import RunId
from jjq.model import TopicRow


class RebuiltTable(NamedTuple):
    topic: TopicRow
    appended_at: int  # no record was appended later


def flag_changed_target(batch: KnownBatch, committed_at: int, tables: Mapping[str, RebuiltTable]) -> KnownBatch:
    """Return a writer's last batch, flagged if a table that it wrote to may have been restored since the commit.

    The flag is `changed_target` in the batch's run ID. `tables` is keyed by table ID.
    """
    run = RunId.parse(batch.run_id)
    if run.query is None or not run.query.is_sink:
        return batch
    for target in run.query.info.targets:
        table = tables.get(target.origin)
        if table is not None and _may_have_been_restored(target, table, committed_at):
            query = replace(run.query, changed_target=table.topic.name)
            return batch._replace(run_id=str(run._replace(query=query)))
    return batch


def _may_have_been_restored(target: WrittenTopic, table: RebuiltTable, committed_at: int) -> bool:
    """Return whether the target may have been restored since the commit.

    A restore replaces the topic, or appends to it if it has a key.
    """
    if table.topic.id != target.id and table.topic.named_at > committed_at:
        return True
    return bool(table.topic.settings.key) and table.appended_at > committed_at
