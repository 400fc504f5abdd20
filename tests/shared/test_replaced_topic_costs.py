"""The number of replaced topics that a `history` keeps does not change the cost of other work."""

import contextlib
import os
import threading
from collections import Counter

import pytest

import jjq
from jjq.directory import sqlite
from jjq.engine.maintenance.run import Maintenance
from jjq.postgres.driver import PostgresDriver, PostgresTransaction
from jjq.storage.bucket.object_store import ObjectStore
from jjq.system import files
from tests.compat.harness import run_cli
from tests.support import readers
from tests.support.costs import counting
from tests.support.kept_topics import correct, create, maintain
from tests.support.shared import local_shared

SIZES = (3, 20)
ADDRESSES = {}  # by store ID
BACKGROUND_THREADS = ("jjq-heartbeat", "jjq-notify")  # their work may fall into any operation


@contextlib.contextmanager
def measuring():
    """Counts statements, the rows that they return, file operations, and the bucket's requests and listed keys."""
    counts = Counter()

    def count(owner, name, kind, result_kind=None):
        function = getattr(owner, name)

        def counted(*arguments, **options):
            result = function(*arguments, **options)
            if not threading.current_thread().name.startswith(BACKGROUND_THREADS):
                counts[kind] += 1
                counts[result_kind] += len(result) if result_kind else 0
            return result

        patch.setattr(owner, name, counted)

    with pytest.MonkeyPatch.context() as patch, counting() as costs:
        count(sqlite, "_execute", "statements")
        for driver in (sqlite.SqliteDriver, sqlite.SqliteTransaction, PostgresDriver, PostgresTransaction):
            count(driver, "rows", "queries", "rows")
        for name in ("stat", "lstat", "open", "scandir", "listdir"):
            count(os, name, "file operations")
        count(files, "read", "file operations")
        for name in ("get", "put", "size"):
            count(ObjectStore, name, "requests")
        count(ObjectStore, "list", "requests", "listed keys")
        yield counts
    counts["round trips"] = costs.round_trips


def push(store):
    store.topic("t").push({"id": -1, "text": ""})


def plan(store):
    assert readers.batch(store, subscribe="t").partitions()


def list_topics(store):
    assert [topic.describe()["name"] for topic in store.topics()] == ["t"]


def open_store(store):
    jjq.open(ADDRESSES[store.id], maintenance=False).close()


def status(store):
    assert run_cli(["status", "--store", ADDRESSES[store.id]]).code == 0


def maintain_in_background(store):
    with Maintenance(store.context, stop=threading.Event()) as maintenance:
        maintenance.run(thorough=False)
        maintenance.seal()
    assert maintenance.report.errors == []


def correct_and_maintain(store):
    assert store.delete_rows("t", "id = 0") == 1
    maintain(store)


def overwrite(store):
    store.overwrite_topic("t", [{"id": 1, "text": ""}])


OPERATIONS = [
    maintain,
    maintain_in_background,
    open_store,
    list_topics,
    status,
    plan,
    correct_and_maintain,
    overwrite,
    push,
]


@contextlib.contextmanager
def open_kind(kind, path, request):
    if kind == "shared":
        with local_shared(request.getfixturevalue("shared_database"), path) as shared:
            store = shared.open()
            ADDRESSES[store.id] = shared.url
            yield store
    else:
        with jjq.open(path / "store", maintenance=False) as store:
            ADDRESSES[store.id] = store.location
            if kind == "cold":
                store.set_cold_store(path / "cold")
            yield store


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["directory", "cold", "shared"])
def test_costs_do_not_grow_with_the_replaced_topics(kind, tmp_path, request):
    costs = []
    for size in SIZES:
        with open_kind(kind, tmp_path / str(size), request) as store:
            create(store)
            correct(store, size)
            maintain(store, grace_us=0)
            maintain(store, grace_us=0)
            costs.append({})
            for operation in OPERATIONS:
                with measuring() as counts:
                    operation(store)
                costs[-1][operation.__name__] = counts
            readers.close_stores()
    few, many = costs
    assert few["maintain"]["rows"] > 0
    slack = Counter(dict.fromkeys(few["maintain"], 3))  # for the checks that run on a timer
    excess = {name: many[name] - few[name] - slack for name in few}
    assert {name: counts for name, counts in excess.items() if counts} == {}
