"""Writers whose batches count separately for each table, as Delta Lake's `txnAppId` does.

A commit names such a writer `APP:table:TOPIC`. The batches of the application's first table are stored under `APP`,
like those of older versions. Those of any other are under `APP:table:ORIGIN`, which outlasts renames and swaps.
The first table claims `APP` before its commit, because several tables may be written at once.
"""

import json

from jjq.access.stage import CommitRequest
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import REMEMBERED_BATCHES, topic_ids_in
from jjq.history.writer_names import WriterName
from jjq.model import TopicRow
from jjq.storage.context import Context


def resolve(context: Context, request: CommitRequest, draft: str | None = None) -> CommitRequest:
    """Returns the request with a writer `APP:table:TOPIC` replaced by the name under which its batch is stored.

    A swap passes the name of its `draft`, which stands in for a topic that does not exist yet.
    """
    if request.writer is None:
        return request
    requested_writer, batch, query_id = request.writer
    name = WriterName(requested_writer).table
    if name is None:
        return request
    app = WriterName(requested_writer).app
    topic = context.catalog.topic(name)
    if topic is None and draft is not None:
        topic = context.catalog.topic(draft)
    if topic is None or _writer_exists(context, requested_writer):  # earlier releases stored the name as it is
        return request
    writer = _table_writer(app, topic)
    if _is_stored_under_app(context, app, batch, topic, name=name, has_rows=bool(request.staged or draft)):
        writer = app
    return request._replace(writer=(writer, batch, query_id), is_per_table=True)


def _table_writer(app: str, topic: TopicRow) -> str:
    return WriterName.of_table(app, topic.table_id).text


def _is_stored_under_app(context: Context, app: str, batch: int, topic: TopicRow, *, name: str, has_rows: bool) -> bool:
    """Returns whether a batch for the table `name` is stored under the writer `app`, and not a per-table writer.

    Only the application's first table uses `app`. If there is no first table yet, this call may claim that role.
    """
    catalog = context.catalog
    table_writer = _table_writer(app, topic)
    batches = dict(catalog.driver.rows("writer_batches", writer_id=app))
    first_table = catalog.meta(Meta.FIRST_TABLE.key(app))
    if not batches:
        if not has_rows or _writer_exists(context, table_writer):  # only a batch with rows shows whose table it is
            return False
        return catalog.claim_meta(Meta.FIRST_TABLE.key(app), topic.table_id)

    def went_to_this_table(positions: str) -> bool:
        if first_table == topic.table_id:
            return True
        # If another table has claimed the application, the same name may be that of a dropped table.
        if first_table is None and name in json.loads(positions):
            return True
        return not {topic.id, topic.table_id}.isdisjoint(topic_ids_in(positions).values())

    nonempty_batches = [number for number, positions in batches.items() if json.loads(positions)]
    table_batches = [number for number in nonempty_batches if went_to_this_table(batches[number])]
    if not table_batches:
        # The table of a forgotten batch is unknown, so that batch is refused.
        return not nonempty_batches and bool(batch <= max(batches) - REMEMBERED_BATCHES)
    last_in_table: int = max(table_batches)
    # An older release has written several tables under `app`.
    if len(table_batches) < len(nonempty_batches):
        return batch <= last_in_table
    if batch <= max(batches):
        return True
    shows_table = has_rows or last_in_table > batch - REMEMBERED_BATCHES
    return shows_table and not _writer_exists(context, table_writer)


def _writer_exists(context: Context, writer_id: str) -> bool:
    return context.catalog.driver.row("writer_batch", writer_id=writer_id, batch_id=0) is not None


def reset(context: Context, writer_id: str) -> bool:
    """Forgets a writer's batches, and returns whether it had any. An application's name stands for all its tables."""
    names = [WriterName(writer.id) for writer in context.catalog.writers()]
    table_writers = [name.text for name in names if name.is_table_of(writer_id)]
    outcomes = [context.catalog.drop_writer(name) for name in [*table_writers, writer_id]]
    return any(outcomes)
