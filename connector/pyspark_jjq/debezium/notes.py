"""Records where the output may differ from the source table, in a topic beside it and in the same commit."""

import contextlib
import json
import logging
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

import jjq
from jjq.columns import compute
from jjq.debezium import notes

log = logging.getLogger("jjq.spark")

_SCHEMA = pa.schema(
    {
        "kind": pa.string(),
        "message": pa.string(),
        "partition": pa.int32(),  # of the event
        "offset": pa.int64(),
        "table": pa.string(),
        "key": pa.string(),
        "column": pa.string(),
        "value": pa.string(),
        "columns": pa.list_(pa.string()),  # the table's, after they changed
        "lsn": pa.int64(),
        "output_id": pa.string(),  # a recreated output does not inherit these columns
    }
)


class Notes(notes.Notes):
    """The warnings of one micro-batch. Their topic is created with the first one."""

    def __init__(self, store: jjq.Store, output: str) -> None:
        self._store = store
        self._name = "cdc-notes." + output.replace("#", ".")[:239]
        super().__init__()

    def stored_columns(self, output: jjq.Topic) -> Iterator[dict[str, Any]]:
        """Yield the stored warnings of earlier micro-batches about changed columns."""
        with contextlib.suppress(jjq.TopicNotFound):
            names = ["table", "columns", "lsn", "partition", "offset", "output_id"]
            for batch in self._store.topic(self._name).read(columns=names):
                is_column_change = compute.and_(
                    batch["columns"].is_valid(), compute.equal(batch["output_id"], output.id)
                )
                yield from batch.filter(is_column_change).to_pylist()

    def stage(self, stage: jjq.Stage, output: jjq.Topic | None) -> None:
        if self.all:
            topic = self._store.create_topic(self._name, schema=_SCHEMA, exist_ok=True)
            rows = [
                _warning_to_row(warning) | {"output_id": None if output is None else output.id} for warning in self.all
            ]
            stage.write(topic, pa.Table.from_pylist(rows, _SCHEMA))

    def warn(self) -> None:
        """Log the first warning of each kind and column."""
        for message, events in self.summary():
            log.warning("%s (%s; see topic %r)", message, events, self._name)


def _warning_to_row(warning: notes.Note) -> dict[str, Any]:
    event = warning.event
    key = json.dumps({name: event.row.get(name) for name in event.key_names}, default=str) if event.row else None
    value = None if warning.value is None else json.dumps(warning.value, default=str)
    position = {"partition": event.partition, "offset": event.offset, "table": event.table, "lsn": event.lsn}
    return warning._asdict() | position | {"key": key, "value": value}
