"""Answers the concurrent HTTP reads by key of a topic with one lookup. See `jjq.base.shared_calls`.

Each request is authorized before it waits here, and the lookup does not depend on its token.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from jjq.access.row_keys import encode_each, from_text
from jjq.api.topic import Topic
from jjq.base.shared_calls import Call, CallKind, SharedCalls, halving_on_error
from jjq.columns.records import METADATA, to_records
from jjq.errors import InvalidArgument
from jjq.server.http.records import record_json
from jjq.server.http.requests import Json
from jjq.server.http.routes.read import split_names
from jjq.server.http.routes.topics import columns_json
from jjq.store import Store

_MAX_READS = 256  # of one lookup


class Selection(NamedTuple):
    """The parameters that reads must have in common to share a lookup."""

    store: Store
    topic: str
    columns: str | None
    on_data_loss: str


class _KeyRead(NamedTuple):
    selection: Selection
    key_text: str


async def read_declared_key(shared_calls: SharedCalls, selection: Selection, key_text: str) -> Json | None:
    """Return the page with a key's current row, or None if the topic has no declared key."""
    page: Json | None = await shared_calls.acall(_KEY_READS, selection, _KeyRead(selection, key_text))
    return page


def read_key(topic: Topic, selection: Selection, key_text: str) -> Json:
    """Return the page with a key's current row. Without a declared key, this reads the whole topic."""
    (page,) = _read_pages(topic, selection, [from_text(topic, key_text)])
    return page


def _read_pages(topic: Topic, selection: Selection, keys: list[Any]) -> list[Json]:
    """Return a page for each key."""
    columns = split_names(selection.columns)
    rows = topic.get_many(keys, columns=columns, metadata=METADATA, on_data_loss=selection.on_data_loss)
    is_raw = topic.schema is None and columns != []
    records_by_key = {}
    for batch in rows.to_batches():
        for record in to_records(topic.name, batch, is_raw):
            records_by_key[record.key] = [record_json(record)]
    page_fields = {"next": None, "columns": columns_json(topic)}
    return [Json({"records": records_by_key.get(key, [])} | page_fields) for key in encode_each(topic, keys)]


def _read_alone(read: _KeyRead) -> Json | None:
    topic = read.selection.store.topic(read.selection.topic)
    return read_key(topic, read.selection, read.key_text) if topic.key else None


def _read_together(calls: Sequence[Call[_KeyRead]]) -> None:
    selection = calls[0].argument.selection
    topic = selection.store.topic(selection.topic)
    if not topic.key:
        for call in calls:
            call.outcome = None
        return
    with halving_on_error(calls):
        keys_by_call = {}
        for call in calls:
            try:
                keys_by_call[call] = from_text(topic, call.argument.key_text)
            except InvalidArgument as error:
                call.outcome = error
        pages = _read_pages(topic, selection, list(keys_by_call.values()))
        for call, page in zip(keys_by_call, pages, strict=True):
            call.outcome = page


_KEY_READS = CallKind(_read_alone, _read_together, _MAX_READS, is_read=True)
