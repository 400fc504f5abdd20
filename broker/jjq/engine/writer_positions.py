"""The positions of an embedded store's streaming writers."""

import logging
import uuid
from collections.abc import Sequence
from dataclasses import replace

from jjq.access.offset_translation import translate
from jjq.access.stage import CommitRequest
from jjq.api.writer_positions import Removal, SubscriberOwner, TableQuery
from jjq.base.checks import check_int
from jjq.catalog.writers import writer_lookup
from jjq.engine.consume import subscriber_admin
from jjq.engine.resuming import acceptances
from jjq.engine.resuming.rewinds import Rewind
from jjq.engine.resuming.subscriber_owners import limiting_commits
from jjq.engine.resuming.table_queries import find_table_queries
from jjq.engine.resuming.target_history import TargetHistory
from jjq.engine.topic_log import open_topic
from jjq.engine.write import staging
from jjq.errors import JjqError
from jjq.history.queries import ReadTopic
from jjq.model import check_name
from jjq.storage.context import Context

log = logging.getLogger("jjq")


class EngineWriterPositions:
    """Implements `WriterPositions`."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def accept(self, writer_id: str) -> None:
        self._context.check_open(write=True)
        acceptances.accept(self._context, check_name(writer_id, "writer"))

    def rewind(self, writer_id: str, version: int) -> None:
        """Move a writer back to the source offsets that it had at a `version` of its restored target.

        This commits an empty batch with those offsets, as if another query had resumed the writer.
        """
        check_int(version, "version")
        rewind = Rewind(self._context, open_topic, check_name(writer_id, "writer"))
        source_offsets = rewind.checked_offsets(version)
        last_commit = rewind.last_commit
        state = rewind.current_state
        number = last_commit.last_batch + 1
        owner_commits = limiting_commits(self._context, last_commit.query.subscribers)
        owned_subscribers = [name for name, commit in owner_commits.items() if commit.writer == writer_id]
        restored_target = replace(last_commit.query.info.targets[0], id=state.topic_id)
        info = replace(last_commit.query.info, source_offsets=source_offsets, targets=(restored_target,))
        query = replace(
            last_commit.query, info=info, first_batch=number, target_version=state.version, start_offsets=()
        )
        run = last_commit.run._replace(run=uuid.uuid4().hex, source="", is_first=False, query=query)
        staging.commit(self._context, CommitRequest([], (writer_id, number, str(uuid.uuid4())), str(run)))
        for name in owned_subscribers:
            try:
                self._move_subscriber_back(name, info.sources)
            except JjqError as error:  # the rewind itself has succeeded
                log.warning("subscriber %r was not moved back with writer %r: %s", name, writer_id, error)

    def _move_subscriber_back(self, name: str, sources: Sequence[ReadTopic]) -> None:
        """Move a subscriber back to its query's offsets, so that retention can wait for the records to read again."""
        with subscriber_admin.find(self._context, name) as subscriber:
            row = subscriber.topic.row
            for source in sources:
                if not row.keeps_offsets_of(source.id):
                    continue
                cursors = subscriber.positions()
                offsets = {p: translate(row, source.id, p, offset).offset for p, offset in source.offsets.items()}
                earlier_offsets = {p: offset for p, offset in offsets.items() if offset < cursors.get(p, 0)}
                if earlier_offsets:
                    subscriber.seek(earlier_offsets)

    def removals(self, writer_id: str) -> list[Removal]:
        last_commit = writer_lookup(self._context.catalog.driver, check_name(writer_id, "writer")).last_batch
        if last_commit is None:
            return []
        removals = []
        for target in last_commit.query.info.targets:
            history = TargetHistory(self._context, target)
            if history.has_records():  # a backfill or a delete is no reason to write rows again
                continue
            state = history.removal_since(last_commit)
            if state is not None:
                removals.append(Removal(target.name, state.version, state.operation))
        return removals

    def owners(self, subscribers: Sequence[str], query_id: str | None = None) -> list[SubscriberOwner]:
        owners: dict[str, SubscriberOwner] = {}
        for subscriber, record in limiting_commits(self._context, subscribers, query_id).items():
            if record.writer not in owners:
                owners[record.writer] = SubscriberOwner(record.writer, [], record.query.info.sources)
            owners[record.writer].subscribers.append(subscriber)
        return list(owners.values())

    def table_queries(self, topic_id: str) -> list[TableQuery]:
        return find_table_queries(self._context, topic_id)
