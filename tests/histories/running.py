"""Runs histories: random ones in several processes, and scripted ones in this process."""

from __future__ import annotations

import contextlib
import logging
import multiprocessing
import random
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import jjq
from jjq.engine import redaction_state
from jjq.engine.maintenance import snapshots
from jjq.engine.swaps import continuation
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.histories.clients import Client, Site
from tests.histories.guarantees import allowed
from tests.histories.history import History, Kind
from tests.histories.operations import MAINTAINER, OFFLINE, OPERATIONS, OWNER, WRITER, Writer
from tests.histories.readers import READERS, Reader
from tests.support.connector_stores import close_stores

WRITERS = 3


def scale_down(assign: Callable[[object, str, object], None]) -> None:
    """Gives small tables snapshots, and shortens the waits of redactions and corrections, in this process."""
    assign(snapshots, "MIN_TAIL_ROWS", 8)
    assign(redaction_state, "RECHECK_S", 0.05)
    assign(continuation, "WAIT_S", 0.2)


@contextlib.contextmanager
def serving(site: Site, readers: Iterable[Reader]) -> Iterator[None]:
    ports = {"flight_port": 0, "http_port": 0, "kafka_port": 0, "shared_core": False}
    ports["http"] = any(reader.name.startswith("Http") for reader in readers)  # its server is slow to stop
    broker = Broker(load({"store": site.location, "auto_create": False, "flight": site.is_remote} | ports, {}))
    addresses = broker.start()
    try:
        site.flight, site.http, site.kafka_port = addresses.flight, addresses.http, int(addresses.kafka.split(":")[-1])
        yield
    finally:
        broker.stop()


@contextlib.contextmanager
def connected(site: Site, clients: Iterable[Client]) -> Iterator[None]:
    with site.open() as store, contextlib.ExitStack() as stack:
        stack.callback(close_stores)
        for client in clients:
            stack.enter_context(client.connected(site, store))
        yield


def new_site(folder: Path, backend: str, database: str | None, **settings: Any) -> Site:
    """`backend` is `directory` or `postgres`, with `-broker` for remote clients. `database` is an unused store's URL."""
    folder.mkdir(exist_ok=True)
    is_shared = backend.startswith("postgres")
    location = database if is_shared else str(folder / "store")
    jjq.open(location, data=folder / "data" if is_shared else None, maintenance=False).close()
    return Site(folder, location, is_remote=backend.endswith("broker"), spare_database=database, **settings)


def history_of(site: Site, clients: Iterable[Client]) -> History:
    return History([call for client in clients for call in client.calls], site.is_marked)


def run_script(site: Site, readers: list[Reader], script: str) -> History:
    """Runs named operations one after another. The word `read` runs the readers, and a number selects the day."""
    writer = Writer(0, "script")
    with contextlib.ExitStack() as stack:

        def start() -> None:
            stack.enter_context(serving(site, readers))
            stack.enter_context(connected(site, [writer, *readers]))

        start()
        writer.create_topic()
        for word in script.split():
            if word == "read":
                for reader in readers:
                    reader.step()
            elif word.isdigit():
                writer.days = [int(word)]
            elif OPERATIONS[word].role == OFFLINE:
                stack.close()
                writer.run(word)
                start()
            else:
                writer.run(word)
    return history_of(site, [writer, *readers])


@dataclass
class Mix:
    """The operations and readers of a random history. `steps` counts each writer's operations in a round."""

    seed: object
    operations: list[str]
    readers: list[str]
    rounds: int = 2
    steps: int = 10
    rest: float = 3  # a reader's mean pause, as a multiple of its last call's duration

    @classmethod
    def draw(cls, site: Site, seed: object, **settings: Any) -> Mix:
        """Draws a few of each. With all of them, consumers would block most changes, and every error would have a cause."""
        draw = random.Random(f"{seed} mix")
        shares = {WRITER: draw.choice([0.2, 0.6]), OWNER: 0.25, MAINTAINER: 0.7, OFFLINE: 0.7}
        operations = {name for name, kind in OPERATIONS.items() if draw.random() < shares[kind.role]}
        operations |= {"push_many", "maintain", "repair", draw.choice(["push_atomically", "load_day", "delete_day"])}
        if operations & {"bookmark", "restore"}:
            operations |= {"bookmark", "restore"}
        readers = [name for name, kind in READERS.items() if site.shape in kind.shapes]
        consumers = [name for name in readers if "blocks" in allowed(READERS[name].guarantee, Kind.REPLACE, False)]
        others = [name for name in readers if name not in consumers]
        count = draw.choice([0, 0, 2])
        return cls(seed, sorted(operations), draw.sample(consumers, count) + draw.sample(others, 6 - count), **settings)

    def of(self, role: str) -> list[str]:
        return [name for name in self.operations if OPERATIONS[name].role == role]


class Processes:
    """Runs random histories, with the broker in this process. Each child has a writer and some readers, as threads."""

    def __init__(self) -> None:
        self._children: list[tuple[Any, Connection]] = []

    def close(self) -> None:
        while self._children:
            process, pipe = self._children.pop()
            process.kill()
            process.join()
            pipe.close()

    def _call(self, requests: list[tuple[Any, ...]]) -> list[list[Client]]:
        context = multiprocessing.get_context("spawn")
        try:
            while len(self._children) < WRITERS:
                ours, theirs = context.Pipe()
                with theirs:
                    process = context.Process(target=_serve, args=[theirs], daemon=True)
                    process.start()
                self._children.append((process, ours))
            for messages in (requests, ["start"] * WRITERS):  # the children first connect, and then start together
                for (_, pipe), message in zip(self._children, messages, strict=True):
                    pipe.send(message)
                replies = [pipe.recv() for _, pipe in self._children]
            return replies
        except BaseException:
            self.close()
            raise

    def run(self, site: Site, mix: Mix) -> History:
        groups: list[list[Any]] = [
            [Writer(n, mix.seed, mix.of(WRITER) if n else mix.of(WRITER) + 3 * mix.of(OWNER))] for n in range(WRITERS)
        ]
        groups[-1].append(Writer(WRITERS, mix.seed, mix.of(MAINTAINER)))
        readers = [READERS[name](f"{mix.seed} {number}") for number, name in enumerate(mix.readers)]
        for number, reader in enumerate(readers):
            reader.name += str(number)
            groups[number % WRITERS].append(reader)
        for number in range(mix.rounds):
            owner, maintainer = groups[0][0], groups[-1][1]
            if number:
                with maintainer.connected(site, None):
                    name = maintainer.random.choice(
                        [name for name in mix.of(OFFLINE) if OPERATIONS[name].applies(site)]
                    )
                    maintainer.run(name)
                if name == "roll_back":
                    owner.bookmark = None
            with serving(site, readers):
                if not number:
                    with connected(site, [owner]):
                        owner.create_topic()
                        owner.run("first_load" if "first_load" in mix.operations else "push_many")
                finished = site.folder / f"finished-{number}"
                finished.mkdir()
                groups = self._call([(site, mix, group, finished) for group in groups])
        return history_of(site, [client for group in groups for client in group])


def _serve(pipe: Connection) -> None:
    logging.disable(logging.WARNING)
    scale_down(setattr)
    while True:
        site, mix, clients, finished = pipe.recv()
        with connected(site, clients), ThreadPoolExecutor(len(clients)) as threads:
            pipe.send("connected")
            pipe.recv()
            jobs = [threads.submit(_write, clients[0], mix, finished)]
            jobs += [threads.submit(_repeat, client, mix, finished) for client in clients[1:]]
            for job in jobs:
                job.result()
        pipe.send(clients)


def _write(writer: Writer, mix: Mix, finished: Path) -> None:
    try:
        for _ in range(mix.steps):
            writer.step()
            time.sleep(writer.random.uniform(0, 0.005 * mix.rest))
    finally:
        (finished / writer.name).touch()


def _repeat(client: Reader | Writer, mix: Mix, finished: Path) -> None:
    """Runs a reader or the maintainer until the writers have finished. The last call sees all their writes."""
    is_reader, due = isinstance(client, Reader), 0.0
    while len(list(finished.iterdir())) < WRITERS:
        if (wait := due - time.monotonic()) > 0:
            time.sleep(min(wait, 0.1))
            continue
        if is_reader and client.random.random() < 0.05:
            client.start_again()
        began = time.monotonic()
        client.step()
        due = time.monotonic() + client.random.expovariate(1) * (time.monotonic() - began) * (
            mix.rest if is_reader else 4
        )
    client.step()
