"""Decodes the tail cache's batches for consumers that take `Record` objects."""

import threading
from collections.abc import Hashable, Sequence
from itertools import repeat

from jjq.api.topic import Topic
from jjq.classes.json_dicts import with_json_names
from jjq.columns.records import METADATA, bytes_of, plain_records, to_records
from jjq.model import Record
from jjq.storage.tailing.recent import RecentBatch


class LiveRecords(list[Record]):
    """The records of one batch. `size` is their `bytes_of`, and `encoded_replies` caches a broker's replies."""

    def __init__(self, records: list[Record]) -> None:
        super().__init__(records)
        self.size = sum(map(bytes_of, records))
        self.encoded_replies: dict[Hashable, bytes] = {}


def live_records(
    topic: Topic, partition: int, batch: RecentBatch, columns: Sequence[str] | None, *, shared: bool
) -> LiveRecords:
    """Decodes a batch. With `shared`, all consumers get the same objects, so none may modify them."""

    def decode() -> LiveRecords:
        is_raw = topic.schema is None and columns is None
        if columns is None and (all_columns := batch.values(topic.schema_version)):
            timestamps, keys, headers, *user_columns = all_columns
            values = (
                user_columns[0]
                if is_raw
                else map(dict, map(zip, repeat(batch.codec.types), zip(*user_columns, strict=True)))
            )
            row_format = topic._row_format
            if row_format is not None and row_format.json_names:
                values = [with_json_names(row, row_format.json_names) for row in values]
            return LiveRecords(
                plain_records(topic.name, partition, batch.base_offset, timestamps, keys, values, headers)
            )
        user_schema = topic.select(topic._with_deleted(columns))
        return LiveRecords(to_records(topic.name, batch.columns(topic.name, partition, user_schema, METADATA), is_raw))

    if not shared or columns is not None:
        return decode()
    with batch.forms.setdefault("decoding", threading.Lock()):
        return batch.form(("records", topic.schema_version), decode)
