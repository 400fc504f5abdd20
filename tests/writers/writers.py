"""Every way to write to a topic, and what each should do to the model. Spark's writers run without a JVM."""

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple
from unittest import mock

import pyarrow as pa
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.base.clock import to_us
from jjq.columns.schema import METADATA_TYPES
from pyspark_jjq.write.partition_columns import PARTITIONED_BY
from tests.readers.model import moment
from tests.support.adapter_requests import Adapter, call, literal
from tests.support.writers import LATE_TASK, run_task, run_tasks, sink, start_save
from tests.writers.model import KINDS, METADATA, Model, Row

NEW = (Row(1, 20, "Bob"), Row(20, 20, "Bob"))  # the first has the key of an earlier Bob
ALL = frozenset(KINDS)
KEYED = frozenset(kind for kind in KINDS if "key" in KINDS[kind])
IN_USE = {"piped": "topic_in_use"}
NEEDS_SCHEMA = {kind: "invalid_argument" for kind in KINDS if "schema" not in KINDS[kind]}


@dataclass
class Write:
    """A writer calls `meanwhile` once it has read the topic, and before it commits."""

    store: jjq.Store
    location: dict[str, str]  # the options by which Spark finds that store
    model: Model
    meanwhile: Callable[[], None]

    @property
    def rows(self):
        return self.model.table(NEW)

    @property
    def key(self):
        """The column of the record keys, if the writer must be told."""
        return None if self.model.is_keyed or self.model.is_raw else "id"

    @property
    def sink(self):
        return sink(self.location, keyColumn=self.key)

    @property
    def where(self):
        return "value = 'Bob'" if self.model.is_raw else "name = 'Bob'"

    @property
    def bobs(self):
        """The condition `is_bob` as Spark passes it on."""
        column, kind = ("value", "binary") if self.model.is_raw else ("name", "string")
        return [call("=", column, literal(kind, b"Bob"))]

    @property
    def catalog(self):
        adapter = Adapter(self.model.store)
        adapter.store = self.location
        return adapter


def nothing(row):
    return False


def everything(row):
    return True


def is_bob(row):
    return row.name == "Bob"


class Writer(NamedTuple):
    call: Callable[[Write], None]
    removes: Callable[[Row], bool]
    adds: tuple[Row, ...]
    refusals: dict[str, str]  # error codes by kind of topic
    kinds: frozenset[str]
    races: bool  # it calls `meanwhile`


WRITERS: dict[str, Writer] = {}


def writer(removes=nothing, adds=NEW, refusals=None, kinds=ALL, races=True):
    def register(function):
        WRITERS[function.__name__] = Writer(function, removes, adds, refusals or {}, kinds, races)

    return register


@writer(races=False)
def push_many(write):
    write.store.topic("t").push_many(list(map(write.model.value, NEW)), keys=[row.id for row in NEW])


@writer(races=False)
def push_table(write):
    write.store.topic("t").push_table(write.rows, key=write.key)


@writer()
def stage(write):
    with write.store.stage() as staging:
        staging.write("t", write.rows, key=write.key)
        files = staging.finish()
    write.meanwhile()
    write.store.commit(files)


@writer(everything, refusals=IN_USE | {"keyed_piped": "topic_in_use"}, races=False)
def draft(write):
    topic = write.store.draft_topic("t", mode="overwrite")
    topic.push_table(write.rows, key=write.key)
    write.store.swap_topic(topic)


@writer(is_bob, ())
def delete_rows(write):
    with before_commit(write):
        count = sum(map(is_bob, write.model.rows))
        assert write.store.delete_rows("t", write.where) == count


@writer(everything, refusals=IN_USE)
def overwrite_topic(write):
    with before_commit(write):
        write.store.overwrite_topic("t", write.rows, key=write.key)


@writer(is_bob)
def overwrite_where(write):
    with before_commit(write):
        write.store.overwrite_topic("t", write.rows, write.where, key=write.key)


@writer(adds=(), refusals=IN_USE, kinds=ALL - KEYED - {"compacted_base"}, races=False)
def overwrite_from_itself(write):
    write.store.overwrite_topic("t", write.store.topic("t").read(metadata=METADATA))


@writer(adds=(), kinds=ALL - {"piped"}, races=False)
def restore_after_load(write):
    topic, model = write.store.topic("t"), write.model
    before = jjq.ReadPoint.of(topic) if topic.config.timestamps == "producer" else moment()
    topic.push_table(write.rows, key=write.key)
    write.store.restore_topic("t", before)
    if model.kind in ("keyed", "base"):  # the earlier row is appended again, with its headers
        model.add([row for row in model.rows if row.id == NEW[0].id], to_us(before))


@writer(adds=(), kinds=ALL - {"piped", "keyed_piped"}, races=False)
def restore_after_replacement(write):
    topic = write.store.topic("t")
    before = jjq.ReadPoint.of(topic) if topic.config.timestamps == "producer" else moment()
    write.store.swap_topic(write.store.draft_topic("t", mode="overwrite", partitions=1))
    write.store.restore_topic("t", before)


def before_commit(write):
    def commit(*arguments, original=write.store.commit, **options):
        write.meanwhile()
        return original(*arguments, **options)

    return mock.patch.object(write.store, "commit", commit)


def finish(write, commit):
    write.meanwhile()
    commit()


@writer()
def spark_append(write):
    finish(write, start_save(write.sink, write.rows))


@writer(everything, refusals=IN_USE)
def spark_overwrite(write):
    finish(write, start_save(write.sink, write.rows, overwrite=True, task=LATE_TASK, source="elsewhere"))


@writer(everything, refusals=dict.fromkeys(ALL, "invalid_argument"), races=False)
def spark_overwrite_of_objects(write):
    start_save(write.sink, write.rows, overwrite=True)()


@writer()
def stream_append(write):
    finish(write, run_tasks(write.sink, [write.rows], query=write.model.topic.id))


@writer(everything, refusals={"sequenced": "invalid_argument"}, kinds=KEYED, races=False)
def stream_complete(write):
    run_tasks(write.sink, [write.rows], complete=True, query=write.model.topic.id)()


@writer(races=False)
def real_time(write):
    options = {"keyColumn": write.key} if write.key else {}
    real_time_write(write.catalog, write.rows, options)


def real_time_write(catalog, rows, options):
    schema = from_arrow_schema(rows.schema).jsonValue()
    _, task = catalog.call("real_time_sink", table=catalog.table("t"), options=options, schema=schema, aggregates=False)
    task.begin(0)
    task.write(rows.schema.serialize().to_pybytes() + rows.serialize().to_pybytes())


def statement(write, rows, **arguments):
    options = {"keyColumn": write.key} if write.key else {}
    run_statement(write.catalog, rows, write.meanwhile, options=options, **arguments)


def run_statement(catalog, rows, meanwhile=tuple, **arguments):
    """Sends the requests of the catalog's Java adapter for one write."""
    arguments = {"table": catalog.table("t"), "dynamic": False} | arguments
    if arguments.keys() & {"overwrite", "changes_rows"}:
        arguments |= catalog.ask("begin", moment={}, **arguments)
    meanwhile()
    job = pickle.loads(pickle.dumps(catalog.writer(from_arrow_schema(rows.schema), **arguments)))
    messages = []
    try:
        messages.append(run_task(job, [rows]))
        job.commit(messages)
    except jjq.JjqError:
        job.abort(messages)
        raise


@writer()
def sql_insert(write):
    statement(write, write.rows)


@writer(everything, refusals=IN_USE)
def sql_overwrite(write):
    statement(write, write.rows, overwrite=True)


@writer(is_bob, refusals=NEEDS_SCHEMA)
def sql_replace_where(write):
    statement(write, write.rows, overwrite=True, where=write.bobs)


@writer(is_bob, kinds=ALL - NEEDS_SCHEMA.keys())
def sql_dynamic_overwrite(write):
    write.store.alter_topic("t", properties={PARTITIONED_BY: "name"})
    write.model.definition = write.model.stored_definition()
    statement(write, write.rows, overwrite=True, dynamic=True)


@writer(adds=NEW[1:], kinds=ALL - NEEDS_SCHEMA.keys(), races=False)
def overwrite_without_a_match(write):
    write.store.overwrite_topic("t", write.rows[1:], "id = 20", key=write.key)


@writer(adds=(), kinds=ALL - KEYED - {"piped"}, races=False)
def revert_after_load(write):
    write.store.overwrite_topic("t", write.rows[1:], "_key = '20'", key=write.key)
    write.store.revert_topic("t")


@writer(is_bob, NEW[1:], kinds=KEYED)
def sql_merge(write):
    gone = list(filter(is_bob, write.model.rows))
    rows = write.model.table([*gone, NEW[1]]).append_column("_deleted", pa.array([True] * len(gone) + [False]))
    rows = rows.append_column("_headers", pa.nulls(len(rows), METADATA_TYPES["_headers"]))
    rows = rows.append_column("jjq.inserted", pa.array([False] * len(gone) + [True]))
    statement(write, rows, changes_rows=True, command="MERGE")


@writer(is_bob, (), kinds=ALL - KEYED, races=False)
def sql_delete(write):
    write.catalog.ask("delete", table=write.catalog.table("t"), where=write.bobs)


@writer(everything, (Row(1, 0, "Ann"),), IN_USE, races=False)
def sql_truncate_and_insert(write):
    """The new row has a lower sequence value than its key had."""
    write.catalog.ask("truncate", table=write.catalog.table("t"))
    statement(write, write.model.table([Row(1, 0, "Ann")]))
