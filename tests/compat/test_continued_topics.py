"""Release 0.9.0 beside a correction that continues its topic: it may get errors, but no wrong records."""

import contextlib
import json
import subprocess
import sys

import pytest

import jjq
from tests.compat.harness import V0_9, broker
from tests.support.cold import values
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow
PROGRAM = """import json, sys, jjq

store = jjq.connect(sys.argv[1]) if sys.argv[1].startswith("jjq:") else jjq.open(sys.argv[1], maintenance=False)
topic, subscriber, channel = store.topic("t"), store.subscriber("s"), store.channel("t", "c")
assert subscriber.poll(9) == channel.receive(9) == []
input("consuming\\n")
channel.close()
input("closed\\n")
results = []
for call in (lambda: topic.push(b"late"), lambda: topic.read(1), lambda: [r.offset for r in subscriber.poll(9)]):
    try:
        results.append(call())
    except jjq.JjqError as error:
        results.append(error.code)
subscriber.close()
store.topic("t").push(b"e")
assert [r.value for r in store.subscriber("s").poll(9)] == [b"d", b"e"]
assert [d.record.value for d in store.channel("t", "c").receive(9)] == [b"d", b"e"]
assert store.maintain(grace_us=0).errors == [] and store.verify().ok
print(json.dumps(results))
store.close()
"""


@pytest.mark.parametrize("kind", ["directory", "shared", "broker"])
@pytest.mark.rotated(V0_9)
def test_the_release_resumes_at_its_positions_after_reopening(tmp_path, request, kind):
    location = request.getfixturevalue("shared").url if kind == "shared" else tmp_path / "store"
    with jjq.open(location, maintenance=False) as store, contextlib.ExitStack() as stack:
        (topic := store.create_topic("t")).push_many([b"a", b"b", b"c"])
        store.create_subscriber("t", "s", start="latest")
        store.channel("t", "c", create=True, start="latest")
        url = stack.enter_context(broker(location))["flight"] if kind == "broker" else location
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
        old = stack.enter_context(
            subprocess.Popen([sys.executable, "-c", PROGRAM, url], env=V0_9.environment(), **pipes)
        )
        assert old.stdout.readline()
        if kind != "broker":
            with pytest.raises(jjq.TopicInUse):
                store.delete_rows("t", "_offset = 1")
        old.stdin.write(b"\n")
        assert old.stdout.readline()
        store.delete_rows("t", "_offset = 1")
        topic.push(b"d")
        polled = [3] if kind == "broker" else "topic_deleted"
        assert json.loads(old.communicate(b"\n")[0]) == ["topic_deleted", "topic_deleted", polled]
        assert values(topic) == [b"a", b"c", b"d", b"e"]
        assert_intact(store)


@pytest.mark.rotated(V0_9)
def test_a_broker_of_the_release_replaces_the_topic(tmp_path):
    with broker(tmp_path, release=V0_9) as ready, jjq.connect(ready["flight"]) as store:
        (topic := store.create_topic("t")).push_many([b"a", b"b"])
        assert store.delete_rows("t", "_offset = 0") == 1
        with pytest.raises(jjq.TopicDeleted):
            topic.push(b"c")


@pytest.mark.parametrize("kind", ["directory", "shared"])
@pytest.mark.rotated(V0_9)
def test_the_release_leaves_earlier_dead_letters_to_be_revived(tmp_path, request, kind):
    location = request.getfixturevalue("shared").url if kind == "shared" else tmp_path / "store"
    program = "import jjq, sys\nwith jjq.open(sys.argv[1]) as store: assert store.channel('t', 'c').revive() == 0"
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("t").push_many([b"a", b"b"])
        channel = store.channel("t", "c", create=True, start=0, max_attempts=1)
        done, failed = channel.receive(2)
        done.ack()
        failed.requeue(delay=0)
        store.delete_rows("t", "_offset = 0")
        subprocess.run([sys.executable, "-c", program, location], env=V0_9.environment(), check=True)
        assert channel.revive() == 1
        assert [job.record.value for job in channel.receive(2)] == [b"b"]
