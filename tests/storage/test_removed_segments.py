"""A process lets go of the segments that another one removes, so that their disk space is freed."""

import contextlib
import os
from pathlib import Path

import pytest

import jjq
from jjq.engine.maintenance import scheduler
from tests.support.shared import wait_until

pytestmark = [pytest.mark.skipif(not Path("/proc/self/maps").exists(), reason="needs /proc"), pytest.mark.timeout(60)]


def held(root):
    """The removed segments that this process has open or mapped."""
    names = Path("/proc/self/maps").read_text().splitlines()
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            names.append(os.readlink(link))
    return [name for name in names if str(root) in name and ".arrow" in name and name.endswith("(deleted)")]


def use_every_kind_of_segment(store):
    """Returns a subscriber and a channel that have read everything, and stay open."""
    topic = store.create_topic("t", sync="none", segment_bytes=1 << 20)
    for number in range(7):
        topic.push_many([os.urandom(1 << 16)] * 6)
        if number == 3:
            store.maintain(grace_us=0)
    assert {segment.state for segment in topic.segments()} == {"sealed", "rolled", "active"}
    assert topic.read().read_all().num_rows == 42
    subscriber, channel = store.create_subscriber("t", "s"), store.channel("t", "c", create=True)
    while subscriber.poll(100):
        subscriber.commit()
    while deliveries := channel.receive(100, timeout=0.01):
        channel.ack_many(deliveries)
    return subscriber, channel


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("kind", ["background maintenance", "broker without maintenance", "maintain"])
def test_space_of_an_emptied_topic_is_freed(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.05)
    with jjq.open(tmp_path, maintenance=False) as store:
        subscriber, channel = use_every_kind_of_segment(store)
        with jjq.open(tmp_path, maintenance=False) as other:
            other.topic("t").empty()
            other.engine.context.release_removed_files = lambda: None  # as if it were another process
            other.maintain(grace_us=0)
        assert held(tmp_path)
        {"background maintenance": store.begin_maintenance, "maintain": store.maintain}.get(
            kind, store.engine.begin_serving
        )()
        wait_until(lambda: not held(tmp_path))
        store.topic("t").push(b"new")
        assert subscriber.pop(timeout=30).value == channel.receive(timeout=30)[0].record.value == b"new"
