"""A job with resumeWriter, and the operations that can happen to its source, target and store."""

import re
import shlex
import shutil
import uuid
from typing import NamedTuple

import pyarrow as pa
import pytest

import jjq
import jjq.recovery
from jjq.cli import main
from tests.support.checkpointed_queries import Query
from tests.support.cold import maintain
from tests.support.readers import close_stores, location_option
from tests.support.writers import save, sink

SCHEMA = {"n": int}


class Job:
    """A query from `t` to `out`."""

    def __init__(self, store, folder):
        self.store = store
        self.folder = folder
        self.location = location_option(store)
        self.source = {"startingOffsets": "earliest", "resumeWriter": "job"}
        self.sink = {"topic": "out", "writerId": "job"}
        self.versions = {}  # of the target, by the last number in it
        self.lose_checkpoint()

    def lose_checkpoint(self):
        self.checkpoint = self.folder / uuid.uuid4().hex

    def name(self, writer):
        self.sink["writerId"] = writer
        self.source["resumeWriter"] = writer

    def start(self, **options):
        source = {name: value for name, value in self.source.items() if value is not None}
        return Query(self.store, self.checkpoint, [source], **self.sink | options)

    def push(self, number):
        self.store.topic(self.source.get("topic", "t")).push({"n": number})

    def copy(self, *numbers):
        for number in numbers:
            self.push(number)
            self.start().finish()
            self.versions[number] = self.target.versions(1)[0].version

    @property
    def target(self):
        return self.store.topic(self.sink["topic"])

    def rows(self):
        rows = self.target.table() if self.target.key else self.target.read().read_all()
        return sorted(rows["n"].to_pylist())

    def refusal(self):
        """Run the query, check that it is refused without any change, and return the error's message."""
        before = self.store.offsets()
        with pytest.raises(jjq.WriterConflict) as raised:
            self.start().finish()
        assert self.store.offsets() == before
        return raised.value.message

    def follow(self, message, *, accepts):
        """Run an error's command to continue, or else its other commands."""
        for command in re.findall(r"run `jjq (.*?)`", message):
            if command.startswith("writer accept") != accepts:
                continue
            arguments = shlex.split(command.replace("--version N", f"--version {self.versions.get(1)}"))
            if arguments[1] in ("empty", "reset", "restore"):
                arguments.append("--yes")
            [(kind, location)] = self.location.items()
            flag = "--broker" if kind == "broker" else "--store"
            assert main([*arguments, flag, str(location)]) == 0
        if not accepts:
            self.lose_checkpoint()

    def use_store(self, path):
        close_stores()
        self.store = jjq.open(path, maintenance=False)
        self.location = {"path": path}


@pytest.fixture
def job(store, tmp_path_factory):
    store.create_topic("t", schema=SCHEMA)
    job = Job(store, tmp_path_factory.mktemp("job"))
    yield job
    if job.store is not store:
        job.store.close()


def nothing(job):
    pass


def rename_source(job):
    job.store.rename_topic("t", "u")
    job.source["topic"] = "u"


def empty_source(job):
    job.store.topic("t").empty()


def add_source_partition(job):
    job.store.alter_topic("t", partitions=2)


def rename_target(job):
    job.store.rename_topic("out", "moved")
    job.sink["topic"] = "moved"


def push_to_target(job):
    job.target.push({"n": 9})


def empty_target(job):
    job.target.empty()


def overwrite_target(job):
    save(sink(job.store, topic="out"), pa.record_batch({"n": [9]}), overwrite=True)


def delete_from_target(job):
    job.store.delete_rows("out", "n = 1")


def restore_target(job):
    job.store.restore_topic("out", version=job.versions[1])


def replace_target(job):
    job.store.swap_topic(job.store.draft_topic("out", schema=SCHEMA))


def recreate_target(job):
    job.store.delete_topic("out")
    job.store.create_topic("out", schema=SCHEMA)


def revert_target(job):
    job.store.revert_topic("out", force=True)


def restore_last_commit(job):
    job.store.restore_topic("out", version=job.versions[2])


def create_keyed_target(job):
    job.store.create_topic("out", schema=SCHEMA, key="n")


def delete_key_from_target(job):
    job.target.delete(1)


def rewrite_target(job):
    save(sink(job.store, topic="out"), pa.record_batch({"n": [1]}), overwrite=True)


def back_up_store(job):
    jjq.recovery.backup(job.store, job.folder / "backup")


def restore_store(job):
    jjq.recovery.restore_backup(job.folder / "backup", job.folder / "restored")
    job.use_store(job.folder / "restored")


def rebuild_catalog(job):
    copy = shutil.copytree(job.store.path, job.folder / "copy", ignore=shutil.ignore_patterns("catalog.db*"))
    jjq.recovery.repair(copy)
    job.use_store(copy)


def restore_cold_store(job):
    job.store.set_cold_store(job.folder / "bucket")
    maintain(job.store)
    jjq.recovery.restore(job.folder / "bucket", job.folder / "restored")
    job.use_store(job.folder / "restored")


class Case(NamedTuple):
    operations: list
    rows: list  # in the end; after a refusal, if it is accepted
    warns: bool = False  # with a new checkpoint
    before: object = nothing  # the first micro-batch
    between: object = nothing  # the two micro-batches

    def __str__(self):
        steps = [self.before, self.between, *self.operations]
        return "-".join(step.__name__ for step in steps if step is not nothing)

    def run(self, job, keeps_checkpoint):
        self.before(job)
        job.copy(1)
        self.between(job)
        job.copy(2)
        for operation in self.operations:
            operation(job)
        job.push(3)
        if not keeps_checkpoint:
            job.lose_checkpoint()


def append_in_foreach_batch(job, query, topic="out", rows=None):
    properties = {"sql.streaming.queryId": query.id, "streaming.sql.batchId": str(query.batch)}
    target = sink(job.store, topic=topic, checkpointLocation=job.checkpoint)
    save(target, pa.record_batch(rows or {"n": [1]}), properties=properties)


either_checkpoint = pytest.mark.parametrize("keeps_checkpoint", [True, False], ids=["kept", "lost"])
either_advice = pytest.mark.parametrize("accepts", [True, False], ids=["accepted", "rewritten"])
