"""Records where the output may differ from the source table, in a topic beside it and in the same commit."""

from __future__ import annotations

import contextlib
import json
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import pyarrow as pa

import jjq
from jjq.integration import compute
from pyspark_jjq.debezium.events import Event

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


class Notes:
    """The notes of one micro-batch. Their topic is created with the first one."""

    def __init__(self, store: jjq.Store, output: str) -> None:
        self._store, self._name = store, "cdc-notes." + output.replace("#", ".")[:239]
        self._rows: list[dict[str, Any]] = []

    def add(
        self,
        kind: str,
        event: Event,
        message: str,
        column: str | None = None,
        value: Any = None,
        columns: Sequence[str] | None = None,
    ) -> None:
        key = json.dumps({name: event.row[name] for name in event.key_names}, default=str) if event.row else None
        text = None if value is None else json.dumps(value, default=str)
        self._rows.append(
            {"kind": kind, "message": message, "partition": event.partition, "offset": event.offset}
            | {"table": event.table, "key": key, "column": column, "value": text, "columns": columns, "lsn": event.lsn}
        )

    def stored_columns(self, output: jjq.Topic) -> Iterator[tuple[str, list[str], int | None]]:
        """Yield the table, its columns and the log position of each change that an earlier micro-batch noted."""
        with contextlib.suppress(jjq.TopicNotFound):
            for batch in self._store.topic(self._name).read(columns=["table", "columns", "lsn", "output_id"]):
                own = compute.and_(batch["columns"].is_valid(), compute.equal(batch["output_id"], output.id))
                yield from ((row["table"], row["columns"], row["lsn"]) for row in batch.filter(own).to_pylist())

    def stage(self, stage: jjq.Stage, output: jjq.Topic | None) -> None:
        if self._rows:
            topic = self._store.create_topic(self._name, schema=_SCHEMA, exist_ok=True)
            rows = [row | {"output_id": None if output is None else output.id} for row in self._rows]
            stage.write(topic, pa.Table.from_pylist(rows, _SCHEMA))

    def warn(self) -> None:
        """Log the first note of each kind and column."""
        counts = Counter((row["kind"], row["column"]) for row in self._rows)
        for row in self._rows:
            if count := counts.pop((row["kind"], row["column"]), 0):
                more = f" and {count - 1:,} more" if count > 1 else ""
                log.warning("%s (offset %d%s; see topic %r)", row["message"], row["offset"], more, self._name)
