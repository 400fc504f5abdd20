"""The error text that Spark shows starts with the error's class and message."""

import io
import os

import pytest

pytest.importorskip("pyspark_jjq.errors", reason="pyspark is not installed")

from pyspark.util import handle_worker_exception

from jjq.errors import (
    DamagedSegment,
    DataLoss,
    InvalidArgument,
    JjqError,
    SubscriberNotFound,
    TopicNotFound,
    WriterConflict,
)
from pyspark_jjq.errors import describe_error, message_first


@message_first()
def fail(error: Exception) -> None:
    raise error from ValueError("day is out of range")


def shown_by_spark(error: Exception) -> list[str]:
    written = io.BytesIO()
    try:
        fail(error)
    except Exception as caught:
        handle_worker_exception(caught, written)
    return written.getvalue()[8:].decode().splitlines()  # skip the type code and the length


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {"PYTHON_WORKER_FACTORY_SECRET": "s", "SPARK_SIMPLIFIED_TRACEBACK": "1"})


@pytest.mark.parametrize(
    "error", [DataLoss, InvalidArgument, TopicNotFound, SubscriberNotFound, DamagedSegment, WriterConflict]
)
def test_a_jjq_error_is_one_line(worker: None, error: type[JjqError]) -> None:
    expected = [f"jjq.errors.{error.__name__}: what is wrong"]
    assert shown_by_spark(error("what is wrong")) == describe_error(error("what is wrong")).splitlines() == expected


def test_other_errors_keep_their_traceback(worker: None) -> None:
    error = KeyError("x")
    assert any("in fail" in line for line in shown_by_spark(error))
    lines = describe_error(error).splitlines()
    assert (lines[0], any("in fail" in line for line in lines)) == ("KeyError: 'x'", True)


def test_a_driver_keeps_its_tracebacks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARK_AUTH_SOCKET_TIMEOUT", "15")  # as a SparkContext does
    assert any("in fail" in line for line in shown_by_spark(DataLoss("gone")))
    assert "SPARK_HIDE_TRACEBACK" not in os.environ
