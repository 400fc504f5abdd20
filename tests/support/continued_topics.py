"""A topic without a key, and hooks that act during its correction."""

import pyarrow as pa
import pytest

from jjq.engine.swaps import continuation


@pytest.fixture(autouse=True)
def no_wait(monkeypatch):
    monkeypatch.setattr(continuation, "WAIT_S", 0)


@pytest.fixture
def before_swap(monkeypatch):
    """Takes a function to run once, after the next correction has made its copy and before it locks the topic."""
    pending, prepare = [], continuation.Handover.prepare

    def prepare_then_run(self):
        prepare(self)
        while pending:
            pending.pop()()

    monkeypatch.setattr(continuation.Handover, "prepare", prepare_then_run)
    return pending.append


def rows(*numbers):
    return [{"n": n} for n in numbers]


def create(store, **settings):
    topic = store.create_topic("t", schema={"n": int}, sync="none", **settings)
    topic.push_many(rows(0, 1, 2, 3), partition=0)
    return topic


def stored(store, name="t"):
    table = store.topic(name).read(metadata=["_offset"]).read_all()
    return list(zip(table["_offset"].to_pylist(), table["n"].to_pylist(), strict=True))


def numbers(store, name="t"):
    return [n for _, n in stored(store, name)]


def taken(records):
    return [(record.offset, record.value["n"]) for record in records]


def after(action, *new):
    """New rows that are computed only after the correction has taken its read point."""

    def batches():
        action()
        yield pa.record_batch({"n": new})

    return pa.RecordBatchReader.from_batches(pa.schema({"n": pa.int64()}), batches())
