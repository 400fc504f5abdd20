"""Builds records as Debezium's PostgreSQL connector and Kafka Connect's JsonConverter write them, and applies them."""

import base64
import contextlib
import json

from pyspark_jjq.debezium import Replica

UNCHANGED = "__debezium_unavailable_value"
INT, TEXT = {"type": "int32", "optional": False}, {"type": "string", "optional": True}
COLUMNS = {"id": INT, "n": INT, "note": TEXT}


def logical(kind, name):
    return {"type": kind, "optional": True, "name": f"io.debezium.{name}"}


def decimal(precision, scale):
    parameters = {"scale": str(scale), "connect.decimal.precision": str(precision)}
    return {"type": "bytes", "name": "org.apache.kafka.connect.data.Decimal", "parameters": parameters}


def unscaled(number):
    return base64.b64encode(number.to_bytes(number.bit_length() // 8 + 1, signed=True)).decode()


class Table:
    """Pushes the events of one table to a topic. `sent` has each record as (key, value)."""

    sent_ms = 1

    def __init__(
        self, topic, columns, key=("id",), *, name="orders", value_schema=True, key_schema=True, flattened=False
    ):
        self.topic, self.columns, self.key, self.name = topic, dict(columns), key, name
        self.value_schema, self.key_schema = value_schema, key_schema
        self.flattened, self.headers = flattened, None
        self.lsn, self.sent, self.source, self._transaction = 1000, [], {"db": "shop"}, None

    @contextlib.contextmanager
    def transaction(self):
        self._transaction = self.lsn
        yield
        self._transaction = None

    def insert(self, **row):
        self.emit("c", row)

    def update(self, **row):
        self.emit("u", row)

    def delete(self, **key):
        self.emit("d", None, before=key)
        self.tombstone(**key)

    def change_key(self, old, **row):
        self.delete(**old)
        self.lsn -= 8  # both events come from one record of the log
        self.headers = {"__debezium.oldkey": json.dumps(old)}
        self.insert(**row)
        self.headers = None

    def truncate(self):
        self.emit("t", None)

    def tombstone(self, **key):
        self.send(self._key(key), None)

    def emit(self, op, after, before=None):
        self.lsn += 8
        source = {"schema": "public", "table": self.name, "lsn": self.lsn, "txId": self._transaction or self.lsn}
        source |= self.source
        value = {"before": before, "after": after, "source": source, "op": op, "ts_ms": self.sent_ms}
        if self.flattened:
            value, schema = (after or before) | {"__deleted": json.dumps(op == "d")}, self._struct(self.columns)
            schema["fields"].append(TEXT | {"field": "__deleted"})
            if self.flattened == "with positions":
                value |= {"__op": op, "__lsn": self.lsn}
                schema["fields"] += [TEXT | {"field": "__op"}, INT | {"field": "__lsn"}]
            value = {"schema": schema, "payload": value} if self.value_schema else value
        elif self.value_schema:
            fields = [self._struct(self.columns) | {"field": side} for side in ("before", "after")]
            value = {"schema": {"type": "struct", "fields": [*fields, TEXT | {"field": "op"}]}, "payload": value}
        self.send(None if op == "t" else self._key(after or before), json.dumps(value).encode())

    def send(self, key, value):
        self.sent.append((key, value))
        self.topic.push(value, key=key, headers=self.headers)

    def repeat(self, count):
        """Send the last records again, as Debezium does after a crash. It never starts at a tombstone."""
        for key, value in self.sent[-count - (self.sent[-count][1] is None) :]:
            self.topic.push(value, key=key)

    def _key(self, row):
        key = {name: row[name] for name in self.key}
        return json.dumps({"schema": self._struct(self.key), "payload": key} if self.key_schema else key).encode()

    def _struct(self, names):
        return {"type": "struct", "fields": [self.columns[name] | {"field": name} for name in names]}


def table_of(store, columns=COLUMNS, partitions=1, **options):
    return Table(store.create_topic("events", partitions=partitions, sync="none"), columns, **options)


class Query:
    """Feeds new records to a Replica in micro-batches. Each batch gets a new Replica, as after a restart."""

    def __init__(self, store, **options):
        self.store, self.options, self.batches, self.positions = store, options, [], {}

    def run(self):
        topic = self.store.topic("events")
        ends = {each.partition: each.end for each in topic.offsets()}
        records = topic.read(self.positions or "earliest", ends).read_all()
        records = records.rename_columns([name.lstrip("_") for name in records.column_names])
        self.apply(records, len(self.batches))
        self.batches.append(records)
        self.positions = ends

    def apply(self, records, number):
        Replica(self.store, "events", "orders", partitions=2, **self.options).apply(records, "query", number)


def written(store):
    return sum(each.end for each in store.topic("orders").offsets())


def current(store, name="orders"):
    """Return the rows of a keyed topic as sorted tuples."""
    topic = store.topic(name)
    topic.refresh()
    return sorted(tuple(row.values()) for row in topic.read(latest_by_key=True).read_all().to_pylist())
