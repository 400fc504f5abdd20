"""Histories of rival queries that resume one writer, while they are killed and lose their checkpoints.

The rules are: each acknowledged record is in the target or among the dead letters exactly once, a partition's records
keep their order, a query never commits after its successor has, and the only error is the refusal of a rival.
"""

import contextlib
import itertools
import json
import random
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest

import jjq
from tests.histories.rows import TYPED
from tests.support.checkpointed_queries import STEPS, Query
from tests.support.connector_stores import close_stores
from tests.support.crashes import dies
from tests.support.writers import LATE_TASK

SOURCES = [{"topic": name, "startingOffsets": "earliest", "resumeWriter": "job"} for name in ("a", "b")]


class Commit(NamedTuple):
    """A successful commit of rows, with the times at which its call began and ended."""

    query: str
    began: float
    ended: float


def create_topics(store):
    for name in ("a", "b"):
        store.create_topic(name, schema={"id": int, "client": int, "n": int}, partitions=2)
    store.create_topic("out", schema={"id": int, "client": int, "n": int}, key="id")


def push(store, client, number):
    """Push a row to the client's own partition. Every fourth has no key, and so becomes a dead letter."""
    row = {"id": None if number % 4 == 3 else number, "client": client, "n": number}
    topic, partition = divmod(client, 2)
    store.topic("ab"[topic]).push(row, partition=partition)


def start(store, checkpoint, task=0):
    return Query(store, checkpoint, SOURCES, task=task, writerId="job", deadLetter="dead")


def run_rival(store, folder, client, seed, rounds):
    """Push and copy rows in turn. Returns the commits."""
    choices = random.Random(f"{seed} {client}")
    commits = []
    checkpoint = None
    for number in range(rounds):
        push(store, client, number)
        if checkpoint is None or choices.random() < 0.3:
            checkpoint = folder / uuid.uuid4().hex
        query = start(store, checkpoint, choices.choice([0, LATE_TASK]))
        steps = choices.choice([1, 2, 3, 4, 4, 4])
        began = time.monotonic()
        try:
            has_run = query.run_steps(steps)
        except jjq.WriterConflict:
            if choices.random() < 0.8:  # otherwise the refused query tries again
                checkpoint = None
            continue
        except jjq.InvalidArgument as error:  # the first commit came between the lookups of the two sources
            if error.details.get("option") != "resumeWriter":
                raise
            checkpoint = None
            continue
        if has_run and "commit_rows" in STEPS[:steps] and query.rows:
            commits.append(Commit(query.id, began, time.monotonic()))
        if choices.random() < 0.2:
            store.maintain()
    return commits


def check_rows(store, clients, count):
    rows = store.topic("out").read().read_all().to_pylist()
    letters = [json.loads(value) for value in store.topic("dead").read().read_all()["value"].to_pylist()]
    for client in range(clients):
        assert [row["n"] for row in rows if row["client"] == client] == [n for n in range(count) if n % 4 != 3]
        assert [row["n"] for row in letters if row["client"] == client] == list(range(3, count, 4))
    [writer] = store.writers()
    assert writer.query.dead_letters == len(letters)


def check_fencing(commits):
    for first, second, third in itertools.permutations(commits, 3):
        if first.ended < second.began and second.ended < third.began and first.query == third.query:
            assert second.query == first.query


@pytest.mark.slow
@pytest.mark.core
def test_rival_queries_write_each_row_once(sites):
    check_rivals(sites("directory", shape=TYPED, partitions=2), seed=0, rounds=6)


@pytest.mark.exhaustive
@pytest.mark.parametrize("backend", ["directory", "directory-broker", "postgres", "postgres-broker"])
def test_rival_queries_write_each_row_once_on_every_backend(sites, pytestconfig, backend):
    check_rivals(sites(backend, shape=TYPED, partitions=2), pytestconfig.option.sample_seed, rounds=10)


def check_rivals(site, seed, rounds):
    clients = 3
    with contextlib.ExitStack() as stack:
        if site.is_remote:
            stack.enter_context(site.serving(http=False))
        store = stack.enter_context(site.open())
        stack.callback(close_stores)
        create_topics(store)
        with ThreadPoolExecutor(clients) as pool:
            rivals = [pool.submit(run_rival, store, site.folder, client, seed, rounds) for client in range(clients)]
        commits = [commit for rival in rivals for commit in rival.result()]
        start(store, site.folder / "last").finish()
        check_rows(store, clients, rounds)
    check_fencing(commits)


@pytest.mark.slow
@pytest.mark.crash
def test_kill_before_each_disk_change_of_a_resuming_commit_loses_nothing(tmp_path):
    def resume():
        with jjq.open(tmp_path / "store", maintenance=False) as store:
            start(store, tmp_path / uuid.uuid4().hex).finish()
        close_stores()

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        create_topics(store)
    resume()
    for step in itertools.count(1):
        with jjq.open(tmp_path / "store", maintenance=False) as store:
            for number in range(4 * step - 4, 4 * step):
                push(store, 0, number)
        has_died = dies(resume, step)
        resume()
        if not has_died:
            break
    assert step > 5
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        check_rows(store, 1, 4 * step)
