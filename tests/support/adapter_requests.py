"""Sends the Java adapter's requests in the test process, without a JVM."""

import base64
import json
import pickle

import pyarrow as pa
from pyspark.sql import types as t

from pyspark_jjq import DefaultSource
from pyspark_jjq.adapter import requests
from pyspark_jjq.adapter.requests import answer
from tests.support.readers import location_option, rows

USERS = pa.schema([("id", pa.int64()), ("name", pa.string())])
ID, NAME = t.StructField("id", t.LongType()), t.StructField("name", t.StringType())


class Adapter:
    def __init__(self, store):
        self.store = location_option(store)

    def request(self, operation, **arguments):
        request = {"operation": operation, "catalog": "jjq", "store": self.store, "namespace": [], "options": {}}
        return request | arguments

    def call(self, operation, **arguments):
        """Returns the reply, and the reader or stream."""
        answer = requests.answer(json.dumps(self.request(operation, **arguments)))
        attachment = answer.attachment if operation == "stream" else pickle.loads(pickle.dumps(answer.attachment))
        return json.loads(json.dumps(answer.reply)), attachment

    def writer(self, schema, *, streaming=False, **arguments):
        return requests.writer(self.request("writer", columns=schema.json(), streaming=streaming, **arguments))

    def ask(self, operation, **arguments):
        return self.call(operation, **arguments)[0]

    def table(self, name, **arguments):
        *namespace, name = name.split("/")
        return self.ask("load", namespace=namespace, name=name, **arguments)["table"]

    def scan(self, table, **arguments):
        _, reader = self.call("scan", table=table, **{"moment": {}} | arguments)
        return [tuple(row.values()) for row in rows(reader, reader.partitions())]

    def create(self, name, *fields, **arguments):
        *namespace, name = name.split("/")
        defaults = {"schema": t.StructType(list(fields)).json(), "properties": {}}
        return self.ask("create", namespace=namespace, name=name, **defaults | arguments)


class Merge:
    """A statement that has fixed its read point."""

    def __init__(self, store, name="t"):
        self.adapter = Adapter(store)
        self.table = self.adapter.table(name)
        self.moment = self.adapter.ask("begin", table=self.table, moment={}, merges=True)["moment"]

    def plan(self, keys, null_safe=()):
        arguments = {"table": self.table, "moment": self.moment, "cores": 2, "null_safe": list(null_safe)}
        return requests.scan_merge_target(self.adapter.request("merge_scan", **arguments), pa.table(keys))

    def read(self, keys, null_safe=()):
        """Return the method and the rows."""
        answer = self.plan(keys, null_safe)
        batches = answer.attachment
        if answer.reply["method"] == "filter":
            reader, tasks = pickle.loads(pickle.dumps(answer.attachment))
            batches = [batch for task in tasks for batch in reader.read(task)]
        return answer.reply["method"], sorted((row for batch in batches for row in batch.to_pylist()), key=repr)


def call(name, *children):
    return {
        "name": name,
        "children": [{"column": each.split(".")} if isinstance(each, str) else each for each in children],
    }


def literal(kind, value):
    return {"type": json.dumps(kind), "value": base64.b64encode(value).decode() if isinstance(value, bytes) else value}


class Frame:
    """Keeps the moment between queries, as the adapter does."""

    def __init__(self, store, **options):
        where = "url" if "://" in store.location else "path"
        self.options = {name.lower(): str(value) for name, value in {where: store.location, **options}.items()}
        self.schema, self.moment = DefaultSource(self.options).schema(), {}

    def ask(self, operation, **arguments):
        described = {"schema": self.schema.json(), "inferred": True}
        request = {"operation": operation, "options": self.options, "format": described, "moment": self.moment}
        given = answer(json.dumps(request | arguments))
        self.moment = json.loads(json.dumps(given.reply["moment"]))
        return given

    def rows(self, **arguments):
        return rows_of(self.ask("scan", cores=1, **arguments).attachment)

    def plain_rows(self):
        return rows_of(DefaultSource(self.options).reader(self.schema))


def rows_of(reader):
    batches = (batch for task in reader.partitions() for batch in reader.read(task))
    return sorted((row for batch in batches for row in batch.to_pylist()), key=repr)


def at_least(number):
    return [{"name": ">=", "children": [{"column": ["n"]}, {"type": '"long"', "value": str(number)}]}]


def reused(store, adapter, **options):
    """Returns a function that runs the tasks of one plan. The adapter, too, keeps the plan of a repeated query."""
    frame = Frame(store, topic="t", **options)
    reader = frame.ask("scan").attachment if adapter else DefaultSource(frame.options).reader(frame.schema)
    tasks = reader.partitions()
    return lambda: sorted((row for task in tasks for each in reader.read(task) for row in each.to_pylist()), key=repr)
