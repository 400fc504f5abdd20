"""Kills writers, maintenance and the broker with SIGKILL during a history."""

import contextlib
import os
import signal
import sqlite3
import sys
from collections import Counter
from multiprocessing.connection import Connection
from typing import Any

from jjq.postgres.connection import Connection as PostgresConnection
from tests.histories.clients import Client, Site
from tests.histories.history import KILLED, Kind, Write
from tests.histories.processes import in_fork
from tests.histories.writer import Writer
from tests.support.ports import free_port

FILE_CHANGES = {os.fsync, os.replace, os.rename, os.link, os.unlink, os.pwrite, os.pwritev, os.writev}


def run_and_kill(pipe: Connection, writer: Writer, operation: str, step: int, *, only_commits: bool = False) -> bool:
    """Runs an operation in a process that dies after that many changes of files or the catalog, or database requests.

    Returns False if the operation finished first.
    """
    pipe.send((in_fork, _run_until_killed, writer, operation, step, only_commits))
    vars(writer).update(vars(pipe.recv()))
    code = pipe.recv()
    assert code in (0, -signal.SIGKILL)
    if code:
        with writer.turn(is_alone=True):  # a writer that shared its sync may still be writing its record
            writer.calls[-1].end()
        writer.settle()
    return bool(code)


def _run_until_killed(pipe: Connection, writer: Writer, operation: str, step: int, only_commits: bool) -> None:
    committed: Counter[sqlite3.Connection] = Counter()

    def is_change(function: Any) -> bool:
        database = function.__self__
        if not isinstance(database, sqlite3.Connection):
            return not only_commits and function in FILE_CHANGES
        if function.__name__ == "close" or database.in_transaction or database.total_changes == committed[database]:
            return False
        committed[database] = database.total_changes
        return True

    def count(frame: Any, event: str, function: Any) -> None:
        nonlocal step
        call = writer.current
        is_request = event == "call" and frame.f_code is PostgresConnection.wait.__code__
        if not (is_request or (event == "c_return" and is_change(function))) or not isinstance(call, Write):
            return
        step -= 1
        if step == 0:
            call.error = KILLED
            call.message = "before a request" if is_request else f"after {function.__name__} in {frame.f_code.co_name}"
            call.is_uncertain = True
            writer.calls.append(call)
            writer.current = None
            pipe.send(writer)
            os.kill(os.getpid(), signal.SIGKILL)

    with writer.site.open() as store, writer.connected(writer.site, store):
        sys.setprofile(count)
        writer.run(operation)
        sys.setprofile(None)
    pipe.send(writer)


class MortalBroker(Client):
    """A broker in a process of its own, which is only ever killed. It keeps its ports."""

    def __init__(self, pipe: Connection, site: Site) -> None:
        super().__init__("broker", 0)
        self._pipe = pipe
        self._ports = {name: free_port() for name in ("flight_port", "http_port", "kafka_port")}
        self.site = site

    def __enter__(self) -> None:
        self._pipe.send((in_fork, _serve, self.site, self._ports))
        self._pid, site = self._pipe.recv()
        vars(self.site).update(vars(site))

    def __exit__(self, *error: object) -> None:
        os.kill(self._pid, signal.SIGKILL)
        assert self._pipe.recv() == -signal.SIGKILL

    def restart(self) -> None:
        with self.recording(Write(client=self.name, name="restart", kind=Kind.KILL_BROKER)):
            self.__exit__()
            self.__enter__()


def _serve(pipe: Connection, site: Site, ports: dict[str, int]) -> None:
    with site.serving(**ports), contextlib.suppress(EOFError):
        pipe.send((os.getpid(), site))
        pipe.recv()
