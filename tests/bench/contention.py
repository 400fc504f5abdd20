"""Waits for the catalog's lock, with several concurrent processes."""

import contextlib
import multiprocessing
import sqlite3
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Protocol

from jjq.directory.sqlite import SqliteDriver
from tests.bench.run import Run, percentile
from tests.bench.table import Row

_PAUSE_S = 0.005  # simulates application work between writes

Prepare = Callable[[Path, int], dict[str, Callable[[], object]]]


class Act(Protocol):
    def __call__(self, side: str, duration: float = 0.0, times: int = 0, pause: float = 0.0) -> list[float]: ...


def _worker(pipe: Connection, barrier: Barrier, prepare: Prepare, place: Path, number: int) -> None:
    """Serve `(side, duration, times, pause)` requests and reply with the duration of each call in seconds.

    Once all workers are ready, call `side` repeatedly: `times` times if given, otherwise for `duration` seconds.
    Sleep for `pause` seconds between calls.
    """
    sides = prepare(place, number)
    pipe.send("ready")
    while (order := pipe.recv()) is not None:
        side, duration, times, pause = order
        act = sides[side]
        taken: list[float] = []
        barrier.wait()
        started = time.perf_counter()
        until = started + duration
        while len(taken) < times if times else started < until:
            act()
            ended = time.perf_counter()
            taken.append(ended - started)
            if pause:
                time.sleep(pause)
                ended = time.perf_counter()
            started = ended
        pipe.send(taken)


@contextlib.contextmanager
def processes(count: int, prepare: Prepare, place: Path) -> Iterator[Act]:
    """Start `count` workers. Yield a function that runs one side in all of them and returns each call's duration."""
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(count)
    pipes, workers = [], []
    for number in range(count):
        here, there = context.Pipe()
        worker = context.Process(target=_worker, args=(there, barrier, prepare, place, number), daemon=True)
        worker.start()
        there.close()
        pipes.append(here)
        workers.append(worker)
    for pipe in pipes:
        pipe.recv()

    def act(side: str, duration: float = 0.0, times: int = 0, pause: float = 0.0) -> list[float]:
        for pipe in pipes:
            pipe.send((side, duration, times, pause))
        return [each for pipe in pipes for each in pipe.recv()]

    try:
        yield act
    finally:
        for pipe in pipes:
            pipe.send(None)
        for worker in workers:
            worker.join()
        for pipe in pipes:
            pipe.close()


def _catalog_writers(place: Path, number: int) -> dict[str, Callable[[], object]]:
    driver = SqliteDriver(place / "catalog.db", place / "catalog.lock")
    peer = sqlite3.connect(place / "peer.db", isolation_level=None, timeout=60)
    peer.execute("PRAGMA synchronous = FULL")

    def ours() -> None:
        with driver.write(durable=True) as tx:
            tx.run("set_meta", key=f"writer {number}", value=str(time.monotonic_ns()))

    def busy() -> None:
        peer.execute("BEGIN IMMEDIATE")
        peer.execute(
            "INSERT INTO meta (key, value) VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            (f"writer {number}", str(time.monotonic_ns())),
        )
        peer.execute("COMMIT")

    return {"jjq": ours, "busy": busy}


def catalog(run: Run) -> list[Row]:
    # Use a fixed count per process: a fixed duration would under-sample the starved processes that this measures.
    count, times = run.amount(8, 2), run.amount(150, 2)
    with run.place() as place:
        for name in ("catalog", "peer"):
            driver = SqliteDriver(place / f"{name}.db", place / f"{name}.lock")
            driver.migrate()
            driver.close()
        with processes(count, _catalog_writers, place) as act:
            figures = run.interleave(
                {
                    "jjq": lambda: act("jjq", times=times),
                    "busy": lambda: act("busy", times=times),
                    "jjq, now and then": lambda: act("jjq", times=times, pause=_PAUSE_S),
                    "busy, now and then": lambda: act("busy", times=times, pause=_PAUSE_S),
                },
                rounds=11,
            )
    peer = "SQLite's busy handler only"
    measured = [
        (
            what,
            said,
            name,
            [percentile(each, percent) for each in figures[f"jjq{how}"]],
            [percentile(each, percent) for each in figures[f"busy{how}"]],
        )
        for what, said, how in (
            ("catalog write, durable, 8 processes", peer, ""),
            (f"catalog write, {_PAUSE_S * 1000:.0f} ms pauses", f"{peer}, same pauses", ", now and then"),
        )
        for name, percent in (("p99", 99), ("maximum", 100))
    ]
    return [Row(f"{what}, {name}", f"{said}, {name}", "s", ours, peers) for what, said, name, ours, peers in measured]


BENCHMARKS = {"catalog": catalog}
