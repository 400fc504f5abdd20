"""A PostgreSQL connection that fails when the server stays silent, or commits without its standby's confirmation."""

import contextlib
import math
import time
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

import psycopg

_CANCEL_S = 1.0


class NoReply(psycopg.OperationalError):
    """The server sent nothing for too long. The connection is closed, and the statement may have taken effect."""


class Unconfirmed(psycopg.OperationalError):
    """The transaction committed on the primary, but its wait for a synchronous standby was cancelled."""


@dataclass(slots=True)
class ReplyTimes:
    """When the server last answered any of some connections, and when it last failed to. The times are monotonic.

    `finished_at` is when a caller last returned one that was still working.
    """

    heard_at: float = -math.inf
    missed_at: float = -math.inf
    finished_at: float = -math.inf


class Connection(psycopg.Connection[tuple[Any, ...]]):
    reply_s = 10.0  # the longest silence during a statement
    loan: Any = None  # while a caller has it; see `Database`

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.opened_at = time.monotonic()
        self.reply_times = ReplyTimes()
        cancelled_waits: list[None] = []
        self._cancelled_waits = cancelled_waits

        def on_notice(notice: psycopg.errors.Diagnostic) -> None:
            # If the wait for a standby is cancelled, PostgreSQL reports success with a warning. The warning has no code
            # of its own, and its text may be translated, so it is recognised by its source function.
            if notice.source_function == "SyncRepWaitForLSN":
                cancelled_waits.append(None)

        self.add_notice_handler(on_notice)

    def wait(self, gen: Any, *arguments: Any, **options: Any) -> Any:
        """Runs an exchange, and raises NoReply or Unconfirmed if necessary.

        psycopg runs every exchange with the server through this method.
        """
        self._cancelled_waits.clear()
        try:
            result = super().wait(_limit_silence(gen, self.reply_s, self.reply_times), *arguments, **options)
        except NoReply:
            self.reply_times.missed_at = time.monotonic()
            self._abandon()
            raise
        if self._cancelled_waits:
            raise Unconfirmed("no synchronous standby has confirmed the commit")
        return result

    def _abandon(self) -> None:
        """Closes the connection.

        A session that waits for a lock or a standby would not notice the disconnection, so it is also cancelled.
        """
        try:
            if psycopg.capabilities.has_cancel_safe():  # older versions of libpq could block
                with contextlib.suppress(psycopg.Error):
                    self.cancel_safe(timeout=_CANCEL_S)
        finally:
            self.pgconn.finish()


def _limit_silence(exchange: Generator[Any, Any, Any], seconds: float, times: ReplyTimes) -> Generator[Any, Any, Any]:
    """Wraps one of psycopg's I/O generators, and raises NoReply if its socket is not ready for `seconds`.

    psycopg resumes the generator with a false value while the socket is not ready.
    """
    try:
        awaited_events, heard_at = next(exchange), time.monotonic()
        while True:
            if ready_events := (yield awaited_events):
                heard_at = times.heard_at = time.monotonic()
            elif time.monotonic() - heard_at > seconds:
                raise NoReply(f"the server did not answer for {seconds:.0f} s (the limit grows with retry_s)")
            awaited_events = exchange.send(ready_events)
    except StopIteration as end:
        return end.value
