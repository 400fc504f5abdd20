"""Workers and released deliveries with 0.8.0, which has neither."""

import threading

import pytest

import jjq
from tests.compat.harness import V0_8, broker

pytestmark = pytest.mark.slow

RECEIVE = """
import sys, jjq
with jjq.open(sys.argv[1]) as store:
    print([(each.record.offset, each.attempts) for each in store.channel("jobs", "work").receive(10)])
"""


@pytest.mark.rotated(V0_8)
def test_older_release_receives_a_released_record(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("jobs").push_many([b"a", b"b"])
        channel = store.channel("jobs", "work", create=True, max_attempts=1)
        first, second = channel.receive(2)
        first.ack()
        second.release()
        assert V0_8.python("-c", RECEIVE, tmp_path).strip() == "[(1, 1)]"


@pytest.mark.rotated(V0_8)
def test_worker_of_an_older_broker_takes_only_the_jobs_that_it_starts(tmp_path):
    with broker(tmp_path, release=V0_8) as ready, jjq.connect(ready["flight"]) as store:
        store.create_topic("jobs").push_many([b"job"] * 20)
        channel, stop = store.channel("jobs", "work", create=True), threading.Event()
        channel.run(lambda delivery: delivery.record.offset == 9 and stop.set(), stop=stop)
        assert (channel.counts().delivered, channel.counts().acked) == (10, 10)
        (delivery,) = channel.receive()
        for settle in (delivery.release, delivery.reject):
            with pytest.raises(jjq.InvalidArgument):
                settle()
        delivery.ack()
        assert channel.counts().acked == 11
