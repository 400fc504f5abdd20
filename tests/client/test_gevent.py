"""A remote store in a program that gevent has patched, as in gunicorn's gevent workers."""

import subprocess
import sys

import pytest

from tests.support.flight import start  # noqa: F401 - a fixture
from tests.support.programs import cached
from tests.support.proxy import proxy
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
    "concurrent callers": """
table = store.create_topic("table", schema={"id": "int64"}, key="id")
def serve(number):
    position = table.push({"id": number})
    assert table.get(number) == {"id": number}
    return position.offset
requests = [gevent.spawn(serve, number) for number in range(300)]
gevent.sleep(0)
gevent.killall(requests[:10])
offsets = [request.get() for request in requests[10:]]
assert table.read().read_all()["id"].take(offsets).to_pylist() == list(range(10, 300))
assert gevent.get_hub().jjq_threads.size < 30
""",
    "callers in the thread pool": """
from jjq.base import shared_calls
shared_calls.MAX_DIRECT_CALLS = 0
table = store.create_topic("table", schema={"id": "int64"}, key="id")
table.push({"id": -1})
table.get(-1)
def serve(number):
    gevent.get_hub().threadpool.apply(table.push, ({"id": number},))
    return gevent.get_hub().threadpool.apply(table.get, (number,))["id"]
requests = [gevent.spawn(serve, number) for number in range(100)]
assert [request.get(timeout=60) for request in requests] == list(range(100))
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
    "new streams to a silent broker": """
import io, os, socket
from jjq.client.brokers import BrokerLink
subscriber = store.create_subscriber("jobs")
topic.push(b"job")
connection = store.backend._session.connection
silent = socket.create_server(("127.0.0.1", 0))
link = connection._link = BrokerLink(connection.address.parse_list(f"jjq://127.0.0.1:{silent.getsockname()[1]}")[0], {})
for call in (lambda: topic.push(b"job"), lambda: subscriber.poll(1, None), lambda: topic.push_file(io.BytesIO(bytes(1 << 22)))):
    with gevent.Timeout(0.1, False):
        call()
        sys.exit("no timeout")
    assert connection._link is link  # a blocked program outlasts its attempt to connect
os._exit(0)
""",
    "large object": """
import io
topic.push_file(io.BytesIO(data := bytes(range(256)) * 20_000))
with store.open_object(store.create_subscriber("jobs").pop()) as file:
    assert file.read() == data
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
# The broker is frozen from the first line of input to the second.
FROZEN = """
table = store.create_topic("table", schema={"id": "int64"}, key="id")
calls = [lambda: topic.push(b"job"), lambda: table.push({"id": 1}), lambda: topic.read().read_all()]
for call in calls:
    call()
store.create_topic("other").push(b"idle")
print(flush=True)
input()
for call in calls:
    with gevent.Timeout(0.1, False):
        call()
        sys.exit("no timeout")
gevent.sleep(2)  # idle streams are closed meanwhile
print(flush=True)
input()
last = topic.push(b"last")
assert topic.read().read_all()["value"][last.offset].as_py() == b"last"
store.close()
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", PROGRAMS)
def test_greenlets_run_while_others_wait_for_the_broker(start, name):  # noqa: F811
    arguments = required(cached, "gevent").parent, f"jjq://127.0.0.1:{start()[1]}"
    command = [sys.executable, "-c", PATCHED + PROGRAMS[name], *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.exhaustive
def test_timeouts_end_pushes_and_reads_while_the_broker_is_frozen(start):  # noqa: F811
    with proxy(start()[1]) as relay:
        program = "import signal; signal.alarm(40)" + PATCHED + FROZEN
        command = [sys.executable, "-c", program, required(cached, "gevent").parent, relay.url]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
            for step in (relay.hang, relay.flow):
                assert process.stdout.readline() == b"\n"
                step()
                process.stdin.write(b"\n")
        assert (process.returncode, relay.connections) == (0, 1)  # a blocked program outlasts its connection
