"""Connects to one of the hosts of a URL, without waiting for those that are silent.

psycopg tries the addresses in turn, and gives each the whole `connect_timeout`, which is as long as a heartbeat lives.
Here the attempts overlap instead:

- The address that worked last is tried first.
- The next address is tried when an attempt fails, or has not succeeded within `HEAD_START_S`.
- While an attempt is unanswered, the addresses that have failed are tried again, because one may have been promoted.
- The first success wins. Connecting fails once every address has failed.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable
from concurrent import futures
from concurrent.futures import Future
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_attempts

from jjq.postgres.connection import Connection

HEAD_START_S = 2.0
type Parameters = dict[str, Any]  # for libpq


class Hosts:
    """The hosts of one URL. Thread-safe. `is_transient` says whether an address is worth another attempt."""

    def __init__(self, parameters: Parameters, is_transient: Callable[[psycopg.Error], bool]) -> None:
        self._parameters = parameters
        self._is_transient = is_transient
        self._is_balanced = parameters.get("load_balance_hosts", os.getenv("PGLOADBALANCEHOSTS")) == "random"
        self._working_address = ""

    def connect(self) -> Connection:
        """Opens a connection in autocommit mode. Raises psycopg.Error."""
        # Names are resolved for each connection, because one may follow the primary.
        targets = sorted(conninfo_attempts(self._parameters), key=self._rank)
        if len(targets) == 1:
            return _connect(targets[0])
        target, connection = self._connect_to_any(targets)
        if not self._is_balanced:
            self._working_address = _address_of(target)
        return connection

    def _rank(self, target: Parameters) -> tuple[bool, bool]:
        # For `prefer-standby`, psycopg lists every address twice, and asks for a standby the first time.
        accepts_primary = target.get("target_session_attrs") != "standby"
        return accepts_primary, _address_of(target) != self._working_address

    def _connect_to_any(self, targets: list[Parameters]) -> tuple[Parameters, Connection]:
        untried = deque(range(len(targets)))
        running: dict[Future[Connection], int] = {}
        errors: dict[int, psycopg.Error] = {}  # the latest of each target
        try:
            while len(errors) < len(targets):
                if untried:
                    index = untried.popleft()
                    running[_start_attempt(targets[index])] = index
                finished, _ = futures.wait(running, HEAD_START_S, futures.FIRST_COMPLETED)
                for attempt in finished:
                    index = running.pop(attempt)
                    if not isinstance(error := attempt.exception(), psycopg.Error):
                        return targets[index], attempt.result()
                    errors[index] = error
                if not (finished or untried):
                    for index in errors.keys() - running.values():
                        if self._is_transient(errors[index]):
                            running[_start_attempt(targets[index])] = index
        finally:
            _abandon(running)
        reasons = (f"{_address_of(target)}: {errors[index]}" for index, target in enumerate(targets))
        raise psycopg.OperationalError("; ".join(reasons))


def _address_of(target: Parameters) -> str:
    """Names a host, its IP address and its port, as far as they are given."""
    names = (target.get("host"), target.get("hostaddr"), target.get("port"))
    return " ".join(dict.fromkeys(str(name) for name in names if name))


def _connect(target: Parameters) -> Connection:
    return Connection.connect(autocommit=True, prepare_threshold=None, **target)


def _start_attempt(target: Parameters) -> Future[Connection]:
    """Connects in a daemon thread. The threads of an executor would delay the program's exit."""
    attempt = Future[Connection]()

    def run() -> None:
        try:
            attempt.set_result(_connect(target))
        except BaseException as error:  # noqa: BLE001 - the future delivers it
            attempt.set_exception(error.with_traceback(None))  # the frames hold the password

    try:
        threading.Thread(target=run, name="jjq-database-connect", daemon=True).start()
    except RuntimeError:  # no thread can start during interpreter shutdown
        run()
    return attempt


def _abandon(attempts: Iterable[Future[Connection]]) -> None:
    """Closes the connections of these attempts, whenever they succeed."""

    def close(attempt: Future[Connection]) -> None:
        if attempt.exception() is None:
            attempt.result().close()

    for attempt in attempts:
        attempt.add_done_callback(close)
