"""A pool of worker processes on one queue, beside Redis Streams. Each worker takes one job and acknowledges it.

CPU time covers the workers, the producer and the servers. Redis syncs once a second, and so does jjq on a directory.
"""

import contextlib
import multiprocessing
import os
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import jjq
from tests.bench.channels import redis_server
from tests.bench.run import Run, cpu_s
from tests.bench.shared import shared_store
from tests.bench.table import Row, at_least, at_most
from tests.support.brokers import serving
from tests.support.programs import MissingProgram
from tests.support.shared import wait_until

JOBS_PER_S = 5  # far below saturation, which would let jobs share wake-ups and hide the cost of idle workers
WARM_UP_PER_S = 50
JOB = bytes(200)
SIDES = {"embedded": "embedded", "broker": "through a broker", "shared": "on a shared store"}
REDIS = "Redis XREADGROUP and XACK, via redis-py"


def work(side: str, address: str, uses_run: bool, ready: Any, done: Any, slot: int) -> None:
    def count(_: object = None) -> None:
        done[slot] += 1

    if side == "redis":
        import redis

        client = redis.Redis(unix_socket_path=address, socket_timeout=None)
        ready.release()
        while True:
            for _, entries in client.xreadgroup("work", str(slot), {"jobs": ">"}, count=1, block=5000):
                count()
                client.xack("jobs", "work", entries[0][0])
    store = jjq.connect(address) if side == "broker" else jjq.open(address, maintenance=False)
    channel = store.channel("jobs", "work")
    channel.receive()
    ready.release()
    if uses_run:
        channel.run(count)
    for delivery in channel:
        count()
        delivery.ack()


@dataclass
class Pool:
    side: str
    address: str
    push: Callable[[list[bytes]], object]
    workers: list[BaseProcess] = field(default_factory=list)
    done: Any = field(default_factory=lambda: multiprocessing.RawArray("q", 32))  # by worker

    def grow(self, size: int, *, uses_run: bool = False) -> None:
        context, before = multiprocessing.get_context("spawn"), len(self.workers)
        ready = context.Semaphore(0)
        for slot in range(before, size):
            arguments = (self.side, self.address, uses_run, ready, self.done, slot)
            self.workers.append(context.Process(target=work, args=arguments, daemon=True))
            self.workers[-1].start()
        assert all(ready.acquire(timeout=120) for _ in range(before, size)), "a worker did not start"

    def stop(self) -> None:
        while self.workers:
            (worker := self.workers.pop()).kill()
            worker.join()

    def cpu_per_job(self, count: int, per_s: float = JOBS_PER_S) -> float:
        target, before, began = sum(self.done) + count, cpu_by_process(), time.monotonic()
        for number in range(count):
            self.push([JOB])
            time.sleep(max(0.0, began + (number + 1) / per_s - time.monotonic()))
        wait_until(lambda: sum(self.done) >= target)
        return sum(used - before.get(pid, 0.0) for pid, used in cpu_by_process().items()) / count

    def drain(self, count: int) -> float:
        target = sum(self.done) + count
        self.push([JOB] * count)
        left, began = target - sum(self.done), time.monotonic()
        while sum(self.done) < target:
            assert all(worker.is_alive() for worker in self.workers)
            time.sleep(0.005)
        return max(1, left) / (time.monotonic() - began)


def cpu_by_process(pid: int | None = None) -> dict[int, float]:
    """The CPU seconds of a process and its descendants."""
    pid, found = pid or os.getpid(), {}
    with contextlib.suppress(OSError):  # it has ended
        found[pid] = cpu_s(pid)
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            found |= cpu_by_process(int(child))
    return found


@contextlib.contextmanager
def pool_on(run: Run, side: str) -> Iterator[Pool]:
    with run.place() as place, contextlib.ExitStack() as stack:
        if side == "redis":
            client, why = stack.enter_context(redis_server(place))
            if client is None:
                raise MissingProgram(why)
            client.xgroup_create("jobs", "work", mkstream=True)

            def push(jobs: list[bytes]) -> None:
                pipeline = client.pipeline()
                for job in jobs:
                    (client if len(jobs) == 1 else pipeline).xadd("jobs", {"job": job})
                pipeline.execute()

            pool = Pool(side, str(place / "redis.sock"), push)
        else:
            if side == "shared":
                store, _ = stack.enter_context(shared_store(maintenance=False))
                address = store.location
            elif side == "broker":
                address = stack.enter_context(serving(place / "store", "--no-http")).flight
                store = stack.enter_context(jjq.connect(address))
            else:
                address = str(place / "store")
                store = stack.enter_context(jjq.open(address, maintenance=False))
            topic = store.create_topic("jobs", sync="interval")
            store.channel("jobs", "work", create=True)
            pool = Pool(side, address, lambda jobs: topic.push(jobs[0]) if len(jobs) == 1 else topic.push_many(jobs))
        stack.callback(pool.stop)
        yield pool


def measure(run: Run, side: str, sizes: tuple[int, int]) -> dict[int | str, list[float]]:
    """CPU seconds for a job by pool size, and the jobs a second at which one worker drains a backlog."""
    rounds, jobs, backlog = range(run.amount(3, 1)), run.amount(22, 2), run.amount(2000, 20)
    figures: dict[int | str, list[float]] = {}
    with pool_on(run, side) as pool:
        for size in sizes:
            pool.grow(size)
            pool.cpu_per_job(run.amount(max(50, 5 * size), 2), WARM_UP_PER_S)  # each worker's first jobs cost more
            figures[size] = [pool.cpu_per_job(jobs) for _ in rounds]
        pool.stop()
        pool.grow(1, uses_run=True)
        figures["drain"] = [pool.drain(backlog) for _ in rounds]
    return figures


def workers(run: Run) -> list[Row]:
    one, many = sizes = 1, run.amount(32, 2)
    figures, skipped = {}, {}
    for side in ("redis", *SIDES):
        try:
            figures[side] = measure(run, side, sizes)
        except MissingProgram as missing:
            skipped[side] = str(missing)

    def row(what: str, side: str, key: int | str, peer: tuple[str, str, int | str], unit: str, target: Any) -> Row:
        label, peer_side, peer_key = peer
        if why := skipped.get(side) or skipped.get(peer_side):
            return Row(what, label, unit, skipped=why)
        ours = figures[side][key]
        return Row(what, label, unit, ours, [statistics.median(figures[peer_side][peer_key])] * len(ours), target)

    rows = []
    for side, where in SIDES.items():
        cpu, drain = f"workers: CPU for a job, {where}", f"workers: backlog with `run`, {where}"
        scaling, speed = at_most(2 if side == "shared" else 1.5), at_least(1) if side == "broker" else None
        rows += [
            row(f"{cpu}, 1 worker", side, one, (REDIS, "redis", one), "s", None),
            row(f"{cpu}, {many} workers", side, many, (REDIS, "redis", many), "s", None),
            row(f"{cpu}, {many} workers against one", side, many, ("one worker", side, one), "s", scaling),
            row(drain, side, "drain", (REDIS, "redis", "drain"), "/s", speed),
        ]
    return rows


BENCHMARKS = {"workers": workers}
