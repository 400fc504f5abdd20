"""The kinds of topic that writers meet, and a model of everything that such a topic holds."""

import hashlib
import json
from typing import NamedTuple

import pyarrow as pa

from jjq.access.topic_state import partition_of
from jjq.base.clock import to_us
from tests.support.tables import pass_history

PARTITIONS = 3
SCHEMA = pa.schema([("id", pa.int64()), ("n", pa.int64()), pa.field("name", pa.string(), metadata={"note": "Given"})])
SETTINGS = {"sync": "none", "compression": "lz4", "comment": "People", "properties": {"team": "shop"}}
KINDS = {
    "plain": {"schema": SCHEMA},
    "raw": {},  # the value is the name
    "producer": {"schema": SCHEMA, "timestamps": "producer"},
    "compacted": {"schema": SCHEMA, "cleanup_policy": "compact"},
    "compacted_base": {"cleanup_policy": "compact", "history": "1 day"},
    "keyed": {"schema": SCHEMA, "key": "id"},
    "sequenced": {"schema": SCHEMA, "key": "id", "sequence_by": "n"},
    "base": {"schema": SCHEMA, "key": "id", "history": "1 day"},
    "piped": {"schema": SCHEMA, "timestamps": "producer"},
    "keyed_piped": {"schema": SCHEMA, "key": "id", "timestamps": "producer"},
}
NAMES = ("Ann", "Bob", None, "Cy")
METADATA = ["_key", "_headers", "_timestamp", "_partition"]


class Since(NamedTuple):
    """Equals any timestamp from `us` on."""

    us: int

    def __eq__(self, other):
        return self.us <= other


class Row(NamedTuple):
    id: int  # also the record key
    n: int | None
    name: str | None
    headers: tuple = ()
    timestamp: int | Since | None = None
    partition: int | None = None


class Model:
    """The topic `t`. `rows` are its current rows if it has a key, and otherwise its records, oldest first."""

    def __init__(self, store, kind):
        self.store, self.kind, self.rows, self.objects = store, kind, [], {}
        self.topic = topic = store.create_topic("t", partitions=PARTITIONS, **SETTINGS, **KINDS[kind])
        self.is_keyed, self.is_raw = bool(topic.key), topic.schema is None
        if "piped" in kind:
            self._pipe(Row(0, 10, "Di"))
        for number in range(1, 13):
            self.push(Row(number, 10, NAMES[number % len(NAMES)]), with_object=number in (1, 3, 8))
            if number == 6 and "base" in kind:
                pass_history(store)
                self.remove(lambda row: self.is_raw and row.name is None)  # a null value is a delete
        if self.is_keyed:  # only the last change of a key counts
            self.push(Row(4, 11, "Bob"))
            self.push(Row(5, 11, "Ann"))
            topic.delete({"id": 7, "n": 11})
            self.remove(lambda row: row.id == 7)
        self.definition = self.stored_definition()
        self._columns = pa.schema(field for field in store.topic("t").schema or () if field.name != "_deleted")

    def _pipe(self, row):
        source = self.store.create_topic("source", partitions=PARTITIONS, sync="none")
        source.push(json.dumps(self.value(row)), key=str(row.id))
        self.store.create_pipe("source", "t", key=self.topic.key)
        self.store.run_pipes()
        self.rows = self.stored_rows()
        assert [each[:3] for each in self.rows] == [row[:3]]

    def value(self, row):
        return row.name if self.is_raw else {"id": row.id, "n": row.n, "name": row.name}

    def table(self, rows):
        """Rows in the form that a user gives them to a writer."""
        if self.is_raw:
            columns = [[str(row.id) for row in rows], [row.name for row in rows]]
            return pa.record_batch(columns, pa.schema({"key": pa.string(), "value": pa.string()}))
        return pa.RecordBatch.from_pylist(list(map(self.value, rows)), self._columns)

    def push(self, row, *, with_object=False):
        """Writes a record with every kind of metadata, if possible outside the partition of its key."""
        topic, headers = self.store.topic("t"), [("trace", b"%d" % row.id), ("trace", None)]
        options = {"key": str(row.id), "headers": list(headers)}
        if topic.config.timestamps == "producer":
            options["timestamp"] = 1_000_000 * (row.id * 5 % 13)
        if not self.is_keyed and "compacted" not in self.kind:
            options["partition"] = row.id % PARTITIONS
        if with_object:
            data = b"scan %d" % row.id
            self.objects[reference := b"sha256:" + hashlib.sha256(data).hexdigest().encode()] = data
            headers.append(("jjq-object", reference))
            at = topic.push_file(data, self.value(row), **options)
        else:
            at = topic.push(self.value(row), **options)
        self._add(row._replace(headers=tuple(headers), timestamp=at.timestamp, partition=at.partition))

    def _add(self, row):
        if self.is_keyed:
            self.remove(lambda other: other.id == row.id)
        self.rows = [*self.rows, row._replace(n=None) if self.is_raw else row]

    def add(self, rows, since):
        """Expects new records, in the partitions of their keys."""
        for row in rows:
            partition = partition_of(b"%d" % row.id, PARTITIONS)
            self._add(row._replace(timestamp=Since(since), partition=partition))

    def remove(self, matches):
        self.rows = [row for row in self.rows if not matches(row)]

    def stored_definition(self):
        topic = self.store.topic("t")
        return topic.partitions, topic.config, [(field, field.metadata) for field in topic.schema or ()]

    def stored_rows(self):
        found = self.store.topic("t").read(metadata=METADATA, latest_by_key=self.is_keyed).read_all().to_pylist()
        return list(map(self._row, found))

    def _row(self, record):
        number, headers = int(record["_key"]), tuple(tuple(each.values()) for each in record["_headers"] or ())
        assert record.get("id", number) == number
        name = record["value"] and record["value"].decode() if self.is_raw else record["name"]
        return Row(number, record.get("n"), name, headers, to_us(record["_timestamp"]), record["_partition"])

    def check(self):
        """Compares the store with the model, after everything that is no longer needed has been removed."""
        self.store.erase_replaced("t")
        assert self.store.maintain(grace_us=0).errors == []
        order = (lambda row: row.id) if self.is_keyed else (lambda row: row.partition)
        assert sorted(self.rows, key=order) == sorted(self.stored_rows(), key=order)
        assert self.stored_definition() == self.definition
        for reference in (value for row in self.rows for name, value in row.headers if name == "jjq-object"):
            with self.store.open_object(reference) as file:
                assert file.read() == self.objects[reference]
        assert {each.name for each in self.store.backend.context.catalog.topics()} <= {"t", "source"}  # no draft
