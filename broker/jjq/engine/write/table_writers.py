"""Writers whose batches count separately for each table, as Delta Lake's `txnAppId` does.

A commit names such a writer `APP:table:TOPIC`. The batches of the application's first table are stored under `APP`,
like those of older versions. Those of any other are under `APP:table:ORIGIN`, which outlasts renames and swaps.
The first table claims `APP` before its commit, because several tables may be written at once.
"""

from __future__ import annotations

import json

from jjq.access.stage import CommitRequest
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import KEPT_BATCHES, topic_ids_in
from jjq.history.run_ids import PER_TABLE
from jjq.storage.context import Context


def resolve(context: Context, request: CommitRequest, draft: str | None = None) -> CommitRequest:
    """The request with the name under which its batch is stored. A swap gives the name of its draft."""
    if request.writer is None or PER_TABLE not in request.writer[0]:
        return request
    given, batch, query_id = request.writer
    app, _, name = given.partition(PER_TABLE)
    catalog = context.catalog
    topic = catalog.topic(name) or (None if draft is None else catalog.topic(draft))
    if topic is None or _exists(context, given):  # an older broker stores the name as it is
        return request
    own = f"{app}{PER_TABLE}{topic.origin}"
    has_rows = bool(request.staged or draft)
    batches = dict(catalog.driver.rows("writer_batches", writer_id=app))
    filled = {number: names for number, positions in batches.items() if (names := json.loads(positions))}
    here = [n for n in filled if name in filled[n] or {topic.id, topic.origin} & {*topic_ids_in(batches[n]).values()}]
    if (first := catalog.meta(Meta.FIRST_TABLE.key(app))) == topic.origin:
        here = list(filled)
    elif first is not None:  # a name in the batches may be that of a dropped table
        here = [n for n in here if {topic.id, topic.origin} & {*topic_ids_in(batches[n]).values()}]
    if not batches:  # only a batch with rows shows whose table it is
        is_apps = has_rows and not _exists(context, own) and catalog.claim_meta(Meta.FIRST_TABLE.key(app), topic.origin)
    elif not here:
        is_apps = not filled and batch <= max(batches) - KEPT_BATCHES  # its table is unknown, so it is refused
    elif len(here) < len(filled):  # an older version has written several tables
        is_apps = batch <= max(here)
    else:
        shows_table = has_rows or max(here) > batch - KEPT_BATCHES
        is_apps = batch <= max(batches) or (shows_table and not _exists(context, own))
    return request._replace(writer=(app if is_apps else own, batch, query_id), is_per_table=True)


def _exists(context: Context, writer_id: str) -> bool:
    return context.catalog.driver.row("writer_batch", writer_id=writer_id, batch_id=0) is not None


def reset(context: Context, writer_id: str) -> bool:
    """See `Store.reset_writer`. An application's name stands for all its tables."""
    others = [each.id for each in context.catalog.writers() if each.id.startswith(writer_id + PER_TABLE)]
    return sum(map(context.catalog.drop_writer, [*others, writer_id])) > 0
