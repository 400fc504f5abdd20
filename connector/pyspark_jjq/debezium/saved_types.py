"""Keeps the source tables' last types in a topic beside the output, so that a restarted job notices a changed type."""

import json
import logging
from collections.abc import Mapping

import pyarrow as pa

import jjq
from jjq.debezium.type_changes import TableTypes, types_from_json, types_to_json

log = logging.getLogger("jjq.spark")

_SCHEMA = pa.schema({"output_id": pa.string(), "types": pa.string()})


class SavedTypes:
    """Each row has, as JSON, the types of the tables that changed in one micro-batch."""

    def __init__(self, store: jjq.Store, output: jjq.Topic) -> None:
        self._store = store
        self._id = output.id  # a recreated output does not inherit the types
        self._name = "cdc-types." + output.name.replace("#", ".")[:239]

    def read(self) -> dict[str, TableTypes]:
        try:
            rows = self._store.topic(self._name).read().read_all().to_pylist()
        except jjq.TopicNotFound, jjq.Forbidden:
            return {}
        changes = (types_from_json(json.loads(row["types"])) for row in rows if row["output_id"] == self._id)
        return {**change for change in changes}

    def stage(self, stage: jjq.Stage, tables: Mapping[str, TableTypes]) -> None:
        saved_types = self.read()
        if not (changed_types := {table: types for table, types in tables.items() if saved_types.get(table) != types}):
            return
        try:
            topic = self._store.create_topic(self._name, schema=_SCHEMA, exist_ok=True)
        except jjq.Forbidden:
            log.warning("a restart may miss a changed type until the job's token has admin on topic %r", self._name)
            return
        stage.write(topic, pa.table([[self._id], [json.dumps(types_to_json(changed_types))]], _SCHEMA))
