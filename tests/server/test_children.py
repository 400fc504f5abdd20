"""`jjq serve` runs busy pipes and maintenance in supervised child processes."""

import itertools
import json
import os
import signal
import sys
import threading
import urllib.request

import pytest

import jjq
from jjq.engine import background
from jjq.engine.pipes.worker import PipeWorker
from jjq.reports import BrokerInfo
from jjq.server.run import Broker
from jjq.server.settings import load
from jjq.storage.cluster import owner_of
from tests.support.brokers import serving
from tests.support.cluster import wait_until
from tests.support.host_processes import is_running

# Any work counts as busy. Children load this too, through the broker's import path.
EAGER = """
from jjq.engine.maintenance import scheduler
from jjq.server.children import placement, supervisor
placement.BUSY_LOAD = 0
supervisor.TICK_S = 0.1
supervisor.HUNG_TICKS = 1200
scheduler.INTERVAL_S = 0.2
"""
# Each batch logs a line, which shows its process.
TRACED = """
import logging
from jjq.engine.pipes.worker import PipeWorker
write = PipeWorker.write
def traced(worker, batch):
    write(worker, batch)
    logging.getLogger("jjq.pipes").info("batch", extra={"fields": {"pipe": worker.pipe.name}})
PipeWorker.write = traced
"""


@pytest.fixture
def serve(tmp_path):
    def start(*options, patch=""):
        (tmp_path / "sitecustomize.py").write_text(EAGER + TRACED + patch)
        path = os.pathsep.join([str(tmp_path), *sys.path])
        return serving(tmp_path / "store", "--child-processes", "2", *options, PYTHONPATH=path)

    return start


class Piped:
    """A pipe whose source gets consecutive numbers."""

    def __init__(self, store, name="table"):
        self.store = store
        self.name = name
        self.source = store.create_topic(f"{name}-source", sync="none")
        self.count = 0
        store.create_pipe(self.source.name, name, name=name)

    def push(self):
        self.source.push(json.dumps({"n": self.count}))
        self.count += 1

    def check(self):
        wait_until(lambda: self.store.pipe(self.name).rows >= self.count)
        assert self.store.topic(self.name).read().read_all()["n"].to_pylist() == list(range(self.count))

    def writers(self, broker):
        """The child that wrote each batch, or None for the broker."""
        return [line.get("child") for line in broker.log() if line.get("pipe") == self.name]

    def await_child(self, broker, other_than=None):
        """Pushes until a child writes a batch, and returns its process ID."""

        def writer():
            self.push()
            return next((pid for pid in self.writers(broker) if pid not in (None, other_than)), None)

        return wait_until(writer)


def metric(broker, name):
    with urllib.request.urlopen(f"{broker.http}/metrics") as response:
        lines = response.read().decode().splitlines()
    (value,) = [float(line.split()[1]) for line in lines if line.startswith(f"{name} ")]
    return value


@pytest.mark.slow
@pytest.mark.core
def test_killed_child_is_restarted_and_none_outlives_a_killed_broker(serve):
    with serve("--no-maintenance") as broker, jjq.open(broker.store, maintenance=False) as store:
        pipe = Piped(store)
        assert metric(broker, "jjq_child_processes") == 0
        first = pipe.await_child(broker)
        os.kill(first, signal.SIGKILL)
        second = pipe.await_child(broker, other_than=first)
        pipe.check()
        assert metric(broker, "jjq_child_processes") == 1
        assert metric(broker, "jjq_child_failures_total") == 1
        assert [line["status"] for line in broker.log() if line["level"] == "warning"] == [-signal.SIGKILL]
        broker.kill()
        wait_until(lambda: not is_running(second))


@pytest.mark.exhaustive
def test_pipes_and_maintenance_each_get_a_process_that_stops_with_the_broker(serve):
    with serve("--child-processes", "3") as broker, jjq.open(broker.store, maintenance=False) as store:
        pipes = [Piped(store, name) for name in ("a", "b")]
        children = {pipe.await_child(broker) for pipe in pipes}

        def maintainer():
            last = store.stats()["maintenance"]
            return last and last["pid"] != broker.process.pid and last["pid"]

        children.add(wait_until(maintainer))
        assert len(children) == 3
        attempts = metric(broker, "jjq_maintenance_attempts_total")
        wait_until(lambda: metric(broker, "jjq_maintenance_attempts_total") > attempts + 3)
        for pipe in pipes:
            pipe.check()
        os.kill(min(children), signal.SIGSTOP)
        assert broker.stop() == 0
        assert not any(map(is_running, children))
        assert [
            line
            for line in broker.log()
            if line["level"] != "info" and line["logger"] == "jjq.server" and "child" in line
        ] == []


@pytest.mark.slow
def test_broker_does_the_work_while_no_child_can_start(serve):
    patch = "import os, sys\nif 'jjq.server.children' in sys.orig_argv: print('broken', flush=True); os._exit(3)"
    with serve("--no-maintenance", patch=patch) as broker, jjq.open(broker.store, maintenance=False) as store:
        pipe = Piped(store)
        pipe.push()
        wait_until(lambda: metric(broker, "jjq_child_failures_total"))
        pipe.push()
        pipe.check()
        assert "broken" in [line["message"] for line in broker.log() if "child" in line]


@pytest.mark.exhaustive
def test_hung_child_is_replaced_and_an_idle_one_ends(serve):
    patch = "supervisor.HUNG_TICKS = 200\nplacement.IDLE_S = 50\nplacement._IDLE_LOAD = 1"
    with serve("--no-maintenance", patch=patch) as broker, jjq.open(broker.store, maintenance=False) as store:
        pipe = Piped(store)
        first = pipe.await_child(broker)
        os.kill(first, signal.SIGSTOP)
        second = pipe.await_child(broker, other_than=first)
        assert not is_running(first)
        wait_until(lambda: not is_running(second))
        pipe.push()
        pipe.check()


@pytest.mark.slow
def test_child_runs_only_the_pipes_that_its_broker_owns(serve, shared):
    store = shared.open()
    settings = {"store": shared.url, "http": False, "flight_port": 0, "maintenance": False}
    with serve("--store", shared.url, "--no-maintenance") as broker:
        pipe = Piped(store)
        child = pipe.await_child(broker)
        (own,) = store.brokers()
        with Broker(load(settings | {"pipes": False}, {})) as other:
            assert other._store.context.cluster.pipe_share().runners == [own.id]

        # A member that owns the pipe but never runs it.
        source = f"{pipe.source.id} 0"
        rival_id = next(name for name in map(str, itertools.count()) if owner_of(source, [own.id, name]) == name)
        rival = BrokerInfo.serving({}, id=rival_id, version="", started_at=0, clients=0, cache_bytes=0)
        store.context.cluster.join(lambda: rival)

        def has_stalled():
            pipe.push()
            return store.pipe(pipe.name).lag > 60

        try:
            wait_until(has_stalled)
        finally:
            store.context.cluster.leave()
        pipe.check()
        assert pipe.writers(broker)[-1] == child


def test_broker_without_pipes_leaves_them_to_another_runner(tmp_path):
    before = set(threading.enumerate())
    with jjq.open(tmp_path, maintenance=False) as store:
        pipe = Piped(store)
        pipe.push()
        with Broker(load({"store": tmp_path, "http": False, "flight_port": 0}, {"JJQ_PIPES": "false"})):
            assert "jjq-pipes" not in {thread.name for thread in set(threading.enumerate()) - before}
            assert store.pipe(pipe.name).lag == 1
            store.run_pipes()
            pipe.check()


def test_long_step_counts_as_work_before_it_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(background, "LONG_STEP_S", 0)
    released = threading.Event()
    monkeypatch.setattr(PipeWorker, "write", lambda *_: released.wait())
    with jjq.open(tmp_path, maintenance=False) as store:
        Piped(store).push()
        with background.BackgroundWork(store.context, pipes=True) as work:
            try:
                assert list(wait_until(work.take_seconds)) == ["pipe table"]
            finally:
                released.set()


LOGGED_BUDGETS = """
from jjq.storage.cache import DISK, HotStore
set_share = HotStore.set_share
def logged(hot, share):
    set_share(hot, share)
    logging.getLogger("jjq.server").info("cache", extra={"fields": {"budgets": [hot.budget_bytes, DISK.limit_bytes]}})
HotStore.set_share = logged
"""


@pytest.mark.slow
def test_children_share_the_cache_budgets_of_their_broker(serve, tmp_path):
    with serve("--hot-bytes", "64MB", patch=LOGGED_BUDGETS) as broker, jjq.open(tmp_path / "store") as store:
        piped = Piped(store)

        def are_budgets_shared():
            piped.push()
            budgets = {line.get("child"): line["budgets"] for line in broker.log() if "budgets" in line}
            totals = [sum(tier) for tier in zip(*budgets.values(), strict=True)]
            return len(budgets) > 1 and totals == [64 << 20, 2 << 30]

        wait_until(are_budgets_shared)
