"""The Flight server keeps a client's responses, so that a repeated request is executed once."""

import gc
import threading
import weakref
from collections.abc import Callable
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.errors import TooManyRequests
from jjq.server.flight import sessions
from jjq.server.flight.sessions import FlightSession


def test_unacknowledged_responses_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "_MAX_RESPONSES", 10)
    session = FlightSession("a session", "anybody")
    for number in range(10):
        assert session.run_once(number, 0, lambda number=number: number) == number
    with pytest.raises(TooManyRequests):
        session.run_once(10, 0, lambda: 10)
    assert session.run_once(3, 0, lambda: "again") == 3
    assert session.run_once(11, 9, lambda: 11) == 11


def test_response_to_an_abandoned_request_is_not_kept() -> None:
    session = FlightSession("a session", "anybody")

    def act() -> bytes:
        assert session.run_once(2, 2, lambda: b"next") == b"next"
        return bytes(1 << 20)

    session.run_once(1, 1, act)
    assert 0 < session.response_bytes < 1000


def test_cached_error_does_not_retain_the_request_data() -> None:
    session = FlightSession("a session", "anybody")

    def ask() -> weakref.ref[Any]:
        sent = pa.record_batch({"value": pa.array([b"refused"])})

        def act(sent: pa.RecordBatch = sent) -> None:
            raise jjq.SchemaMismatch(f"{sent.num_rows} row does not fit")

        for _ in range(2):
            with pytest.raises(jjq.SchemaMismatch, match="1 row does not fit"):
                session.run_once(1, 1, act)
        return weakref.ref(sent)

    gone = ask()
    gc.collect()
    assert gone() is None


def test_errors_and_empty_responses_are_bounded_too() -> None:
    """They use memory too. For a delivered response only a marker is kept, and it also counts."""
    session = FlightSession("a session", "anybody", is_full=lambda kept: kept > 1 << 20)

    def refuse() -> None:
        raise jjq.SchemaMismatch("no" * 500)

    def ask(first: int, what: Callable[[], None], waiting: set[int] | None = None) -> int:
        """Return how many requests were accepted."""
        for number in range(first, first + 20_000):
            try:
                session.run_once(number, 0, what, waiting=waiting)
            except jjq.SchemaMismatch:
                pass
            except TooManyRequests:
                return number - first
        return 20_000

    assert ask(1, refuse) < 2000
    assert 1000 < ask(100_000, lambda: None, waiting=set()) < 20_000
    with pytest.raises(jjq.InvalidArgument, match="request 1"):
        session.run_once(1, 0, refuse)


def test_request_repeated_while_running_waits_for_its_response() -> None:
    session = FlightSession("a session", "anybody")
    begun, go_on, told = threading.Event(), threading.Event(), []

    def act() -> str:
        assert not begun.is_set()
        begun.set()
        assert go_on.wait(30)
        raise jjq.TopicNotFound("there is none")

    def ask() -> None:
        try:
            session.run_once(1, 1, act)
        except jjq.TopicNotFound as error:
            told.append(error)

    threads = [threading.Thread(target=ask) for _ in range(3)]
    for each in threads:
        each.start()
    assert begun.wait(30)
    go_on.set()
    for each in threads:
        each.join()
    assert len(told) == 3


def test_second_close_of_a_handle_waits_for_the_first(monkeypatch):
    session = FlightSession("a session", "anybody")
    events = []
    waits_or_returned = threading.Event()
    wait = session._answered.wait

    def report_wait():
        waits_or_returned.set()
        wait()

    def close_again():
        session.close_handle(1)
        events.append("second close returned")
        waits_or_returned.set()

    class SlowHandle:
        def close(self):
            second_close.start()
            assert waits_or_returned.wait(30)
            events.append("lock released")

    monkeypatch.setattr(session._answered, "wait", report_wait)
    second_close = threading.Thread(target=close_again)
    session.handle(1, SlowHandle, SlowHandle)
    session.close_handle(1)
    second_close.join(30)
    assert events == ["lock released", "second close returned"]
