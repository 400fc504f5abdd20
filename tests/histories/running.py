"""Runs histories: random ones in several processes, and scripted ones in this process."""

import contextlib
import logging
import random
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import jjq
from jjq.backends import preload
from jjq.engine import redaction_state
from jjq.engine.maintenance import garbage, snapshot_rules
from jjq.engine.swaps import continuation
from tests.histories.clients import Client, Site
from tests.histories.guarantees import allowed
from tests.histories.history import History, Kind
from tests.histories.kills import MortalBroker, run_and_kill
from tests.histories.operations import OPERATIONS
from tests.histories.processes import Processes
from tests.histories.readers import READERS, Reader
from tests.histories.rows import KEYED
from tests.histories.writer import MAINTAINER, OFFLINE, OWNER, WRITER, Writer
from tests.support.connector_stores import close_stores

WRITERS = 3


def scale_down(assign: Callable[[object, str, object], None]) -> None:
    """Gives small tables snapshots, deletes rewritten files at once, and shortens some waits, in this process."""
    assign(garbage, "REWRITTEN_GRACE_US", 0)
    assign(snapshot_rules, "MIN_TAIL_ROWS", 8)
    assign(snapshot_rules, "MIN_SEALING_ROWS", 12)
    assign(snapshot_rules, "_MIN_CURRENT_SHARE", 0.1)  # or the few keys would never get a bitmap
    assign(redaction_state, "RECHECK_S", 0.05)
    assign(continuation, "WAIT_S", 0.2)


def new_processes() -> Processes:
    """Returns a process for each writer, and two that fork the victims of kills."""
    return Processes(WRITERS + 2, _prepare_process)


def _prepare_process() -> None:
    import pandas as pd  # noqa: F401  pyarrow imports it for its first array

    logging.disable(logging.WARNING)
    preload("directory")
    scale_down(setattr)


def serving(
    site: Site, readers: Iterable[Reader], operations: Iterable[str] = ()
) -> contextlib.AbstractContextManager[None]:
    needs_http = "post_to_http" in operations or any(reader.name.startswith("Http") for reader in readers)
    return site.serving(http=needs_http)  # its server is slow to stop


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
    with jjq.open(location, data=folder / "data" if is_shared else None, maintenance=False) as store:
        if settings.get("is_cold"):
            store.set_cold_store(folder / "cold")
    return Site(folder, location, is_remote=backend.endswith("broker"), spare_database=database, **settings)


def history_of(site: Site, clients: Iterable[Client]) -> History:
    return History([call for client in clients for call in client.calls], site.shape == KEYED)


def run_script(site: Site, readers: list[Reader], script: str) -> History:
    """Runs named operations one after another. The word `read` runs the readers, and a number selects the day."""
    writer = Writer(0, "script")
    with contextlib.ExitStack() as stack:

        def start() -> None:
            stack.enter_context(serving(site, readers, script.split()))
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
    has_kills: bool = False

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
        if settings.get("has_kills"):
            operations.discard("migrate")  # a database may finish a statement after its client has died
            readers.remove("KafkaGroup")  # it could not tell whether an unanswered commit took effect
        consumers = [name for name in readers if "blocks" in allowed(READERS[name].guarantee, Kind.REPLACE)]
        others = [name for name in readers if name not in consumers]
        count = draw.choice([0, 0, 2])
        return cls(seed, sorted(operations), draw.sample(consumers, count) + draw.sample(others, 6 - count), **settings)

    def of(self, role: str) -> list[str]:
        return [name for name in self.operations if OPERATIONS[name].role == role]


def run_mix(processes: Processes, site: Site, mix: Mix) -> History:
    """Runs a random history. Each process has a writer and some readers, as threads."""
    groups: list[list[Any]] = [[Writer(number, mix.seed, mix.of(WRITER))] for number in range(WRITERS)]
    groups[0][0].operations += 3 * mix.of(OWNER)
    groups[-1].append(Writer(WRITERS, mix.seed, mix.of(MAINTAINER)))
    readers = [READERS[name](f"{mix.seed} {number}") for number, name in enumerate(mix.readers)]
    for number, reader in enumerate(readers):
        reader.name += str(number)
        groups[number % WRITERS].append(reader)
    with processes.pipes() as (*pipes, writer_forks, broker_forks):
        killer = _Killer(writer_forks, MortalBroker(broker_forks, site), mix.steps) if mix.has_kills else None
        for number in range(mix.rounds):
            owner = groups[0][0]
            if number:
                _run_offline(site, mix, owner, maintainer=groups[-1][1])
            with killer.broker if killer else serving(site, readers, mix.operations):
                if not number:
                    with connected(site, [owner]):
                        owner.create_topic()
                        owner.run("first_load" if "first_load" in mix.operations else "push_many")
                groups = _Round(site, mix, site.folder / f"finished-{number}").run(groups, pipes, killer)
    if killer:
        groups.append([killer.broker])
    return history_of(site, [client for group in groups for client in group])


def _run_offline(site: Site, mix: Mix, owner: Writer, maintainer: Writer) -> None:
    name = maintainer.random.choice([name for name in mix.of(OFFLINE) if OPERATIONS[name].applies(site)])
    with maintainer.connected(site, None):
        maintainer.run(name)
    if name == "roll_back":
        owner.bookmark = None


@dataclass
class _Killer:
    """Takes the owner's steps. It kills many of them, and the broker early in each round."""

    forks: Connection
    broker: MortalBroker
    steps_per_round: int
    taken: int = 0

    def step(self, owner: Writer) -> None:
        self.taken += 1
        if self.taken % self.steps_per_round == 2:
            self.broker.restart()
        name = "maintain" if owner.random.random() < 0.2 else owner.choose()
        if OPERATIONS[name].may_die:
            run_and_kill(self.forks, owner, name, step=round(40 ** owner.random.random()))
        else:
            owner.run(name)


@dataclass
class _Round:
    site: Site
    mix: Mix
    finished: Path  # a folder with a file for each writer that has finished

    def run(self, groups: list[list[Any]], pipes: list[Connection], killer: _Killer | None) -> list[list[Any]]:
        """Returns the clients with their new calls. The owner's group runs in this process if it is to be killed."""
        self.finished.mkdir()
        local = groups[:1] if killer else []
        remote = dict(zip(pipes, groups[len(local) :], strict=False))
        for pipe, group in remote.items():
            pipe.send((self.run_remotely, group))
        for pipe in remote:
            assert pipe.recv() == "connected"
        for pipe in remote:
            pipe.send("start")
        for group in local:
            with connected(self.site, group):
                self._run_threads(group, killer.step)
        return [*local, *(pipe.recv() for pipe in remote)]

    def run_remotely(self, pipe: Connection, clients: list[Any]) -> None:
        with connected(self.site, clients):
            pipe.send("connected")
            pipe.recv()
            self._run_threads(clients, Writer.step)
        pipe.send(clients)

    def _run_threads(self, clients: list[Any], step: Callable[[Writer], None]) -> None:
        writer, *others = clients
        with ThreadPoolExecutor(len(clients)) as threads:
            jobs = [threads.submit(_repeat, client, self.mix, self.finished) for client in others]
            try:
                for _ in range(self.mix.steps):
                    step(writer)
                    time.sleep(writer.random.uniform(0, 0.005 * self.mix.rest))
            finally:
                (self.finished / writer.name).touch()
            for job in jobs:
                job.result()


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
