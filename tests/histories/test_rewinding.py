"""Histories of a job that is killed and loses its checkpoints, while an operator restores its target.

The operator answers each refusal with a rewind or an acceptance. The rules are: no row is written twice, a row is missing
exactly if its loss was accepted, a refusal writes nothing, and a rewind succeeds only to a version with the restored rows.
"""

import contextlib
import random
import uuid
from typing import NamedTuple

import pytest

import jjq
from tests.histories.rows import TYPED
from tests.support.checkpointed_queries import Query
from tests.support.connector_stores import close_stores

SOURCES = [{"topic": "source", "startingOffsets": "earliest", "resumeWriter": "job"}]


class Event(NamedTuple):
    """`rows` are the pushed ones, those of a rewind's version, or else those of the target afterwards."""

    operation: str
    rows: list[int]


class Operator:
    def __init__(self, store, folder, seed, key):
        self.events = []
        self._store = store
        self._folder = folder
        self._choices = random.Random(seed)
        self._rows_by_version = {}
        store.create_topic("source", schema={"n": int}, partitions=2)
        store.create_topic("out", schema={"n": int}, key=key)
        self._lose_checkpoint()

    def push(self, number):
        self._store.topic("source").push({"n": number}, partition=number % 2)
        self.events.append(Event("push", [number]))

    def run_job(self):
        """Kill a run at some step, and then let another one finish."""
        try:
            self._start().run_steps(self._choices.randint(1, 4))
            if self._choices.random() < 0.3:
                self._lose_checkpoint()
            self._start().finish()
        except jjq.WriterConflict:
            self._record("refusal")
            return
        [version] = self._store.topic("out").versions(1)
        self._rows_by_version[version.version] = self._record("run")

    def restore(self):
        """Undo one or two commits."""
        version = self._choices.choice(list(self._rows_by_version)[-3:-1])
        self._store.restore_topic("out", version=version)
        self._record("restore")

    def accept(self):
        self._store.backend.writer_positions().accept("job")
        self._record("accept")

    def rewind(self):
        """Try the versions, newest first, like an operator who has forgotten the right one."""
        for version, rows in reversed(self._rows_by_version.items()):
            with contextlib.suppress(jjq.InvalidArgument):
                self._store.backend.writer_positions().rewind("job", version)
                self.events.append(Event("rewind", rows))
        self._lose_checkpoint()

    def _start(self):
        return Query(self._store, self._checkpoint, SOURCES, writerId="job")

    def _lose_checkpoint(self):
        self._checkpoint = self._folder / uuid.uuid4().hex

    def _record(self, operation):
        target = self._store.topic("out")
        rows = sorted(target.read(latest_by_key=bool(target.key)).read_all()["n"].to_pylist())
        self.events.append(Event(operation, rows))
        return rows


def check_events(events):
    expected_rows = set()
    written_rows = []
    restored_rows = None  # until the operator has answered the restore
    for event in events:
        if event.operation == "push":
            expected_rows.update(event.rows)
        elif event.operation == "run":
            assert event.rows == sorted(expected_rows), events
            written_rows = event.rows
        elif event.operation == "restore":
            restored_rows = event.rows
        else:
            assert event.rows == restored_rows, events
        if event.operation == "accept":
            expected_rows -= set(written_rows) - set(restored_rows)
        if event.operation in ("accept", "rewind"):
            restored_rows = None
    assert events[-1].operation == "run", events


def check_restores(site, seed, key):
    with contextlib.ExitStack() as stack:
        if site.is_remote:
            stack.enter_context(site.serving(http=False))
        store = stack.enter_context(site.open())
        stack.callback(close_stores)
        operator = Operator(store, site.folder, seed, key)
        answers = [operator.accept, operator.rewind] * 2
        random.Random(seed).shuffle(answers)
        for index, answer in enumerate(answers):
            for number in (3 * index, 3 * index + 1):
                operator.push(number)
                operator.run_job()
            operator.restore()
            operator.push(3 * index + 2)
            operator.run_job()
            answer()
            operator.run_job()
    check_events(operator.events)


@pytest.mark.slow
@pytest.mark.core
def test_only_accepted_rows_are_missing_after_restores(sites):
    check_restores(sites("directory", shape=TYPED, partitions=2), seed=0, key="n")


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", [None, "n"])
@pytest.mark.parametrize("backend", ["directory", "directory-broker", "postgres", "postgres-broker"])
def test_only_accepted_rows_are_missing_on_every_backend(sites, pytestconfig, backend, key):
    check_restores(sites(backend, shape=TYPED, partitions=2), pytestconfig.option.sample_seed, key)
