"""A pipe whose backlog has filled the disk still advances, so that retention can free its source."""

import json
from pathlib import Path

import pytest

import jjq
from jjq.directory import layout, reserve
from tests.support.space import du, noise

MARGIN = 400_000


def event(number):
    (data,) = noise(1, 35_000, seed=number)
    return json.dumps({"n": number, "data": data.hex()})


@pytest.fixture
def backlog(tmp_path):
    """A store with three records that retention keeps only for a pipe."""
    with jjq.open(tmp_path, maintenance=False) as store:
        source = store.create_topic(
            "events", retention_segments=1, segment_bytes=1 << 16, compression=None, sync="none"
        )
        store.create_pipe("events", "table")
        for number in range(3):
            source.push(event(number))
        store.maintain(grace_us=0)
        yield store


def leave_free(monkeypatch, store, free):
    topics = Path(store.location) / layout.TOPICS
    capacity = du(topics) + free
    monkeypatch.setattr(reserve, "measure", lambda _: reserve.Room(capacity - du(topics), 16 * MARGIN))


@pytest.fixture(autouse=True)
def _measure_before_each_write(monkeypatch):
    monkeypatch.setattr(reserve, "RECHECK_S", 0)


@pytest.mark.slow
def test_pipe_drains_a_source_whose_producers_are_refused(backlog, monkeypatch):
    leave_free(monkeypatch, backlog, MARGIN)
    source = backlog.topic("events")
    with pytest.raises(jjq.StoreError):
        source.push(event(3))
    backlog.run_pipes()
    assert backlog.topic("table").read().read_all()["n"].to_pylist() == [0, 1, 2]
    backlog.maintain()
    assert source.offsets()[0].start > 0


def test_pipe_leaves_half_of_the_margin_to_maintenance(backlog, monkeypatch):
    leave_free(monkeypatch, backlog, MARGIN // 2)
    backlog.run_pipes()
    pipe = backlog.pipe("table")
    assert pipe.state == "delayed"
    assert pipe.lag == 3
