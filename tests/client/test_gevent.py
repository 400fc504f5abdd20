"""A remote store in a program that gevent has patched, as in gunicorn's gevent workers."""

import subprocess
import sys

import pytest

from tests.client.test_stopped_broker import start  # noqa: F401 - a fixture
from tests.support.programs import cached
from tests.support.service_fixtures import required

pytestmark = pytest.mark.slow

PATCHED = """
import sys
sys.path.insert(0, sys.argv[1])
from gevent import monkey
monkey.patch_all()
import asyncio, threading, gevent, jjq
store = jjq.connect(sys.argv[2])
topic = store.create_topic("jobs")
"""
PROGRAMS = {
    "worker": """
topic.push_many([b"job"] * 20)
stop, done = threading.Event(), []
def handle(delivery):
    gevent.sleep(0.01)
    done.append(delivery.record.offset)
    if len(done) == 20:
        stop.set()
with store.channel("jobs", "work", create=True) as channel:
    channel.run(handle, concurrency=4, stop=stop)
    assert sorted(done) == list(range(20)) and channel.counts().acked == 20
""",
    "waiting consumers": """
subscribers = [store.create_subscriber("jobs") for _ in range(30)]
polls = [gevent.spawn(subscriber.poll, 1, None) for subscriber in subscribers]
gevent.sleep(0.2)
with store.producer() as producer:
    producer.push("jobs", b"job")
assert [poll.get()[0].value for poll in polls] == [b"job"] * 30
assert topic.read().read_all().num_rows == 1
""",
    "timeout and error": """
subscriber = store.create_subscriber("jobs")
with gevent.Timeout(0.2, False):
    subscriber.poll(1, None)
topic.push(b"job")
assert [record.value for record in subscriber.poll(5, 30)] == [b"job"]
try:
    store.topic("missing")
except jjq.TopicNotFound:
    store.close()
else:
    sys.exit("no error")
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_greenlets_run_while_others_wait_for_the_broker(start, name):  # noqa: F811
    arguments = required(cached, "gevent").parent, f"jjq://127.0.0.1:{start()[1]}"
    command = [sys.executable, "-c", PATCHED + PROGRAMS[name], *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")
