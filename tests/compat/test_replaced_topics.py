"""Releases that know no swaps cannot write to a replaced topic, and keep working beside it."""

import contextlib
import json
import subprocess
import sys

import pytest

import jjq
from tests.compat.harness import RELEASES, V0_1, V0_3, V0_4, V0_5, V0_6, broker
from tests.readers.model import moment
from tests.support.cold import values
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow
PROGRAM = """import json, sys
import jjq, pyarrow as pa

store = jjq.connect(sys.argv[1]) if sys.argv[1].startswith("jjq:") else jjq.open(sys.argv[1], maintenance=False)
topic, rows = store.create_topic("t", sync="none"), pa.table({"value": [b"late"]})
topic.push(b"old")
with store.stage() as stage:
    stage.write("t", rows)
    staged = stage.finish()
print(flush=True)
input()
calls = {
    "push": lambda: topic.push(b"late"),
    "many": lambda: topic.push_many([b"late", b"later"]),
    "large": lambda: topic.push(bytes(300_000)),
    "once": lambda: topic.push_table(rows, writer_id="w", batch_id=0),
    "commit": lambda: store.commit(staged),
}
accepted = []
for name, call in calls.items():
    try:
        call()
        accepted.append(name)
    except jjq.JjqError as error:
        assert not error.retryable, error
store.alter_topic("t", retention="9 days").push(b"by name")
assert "t" in [each.name for each in store.topics()]
print(json.dumps([accepted, store.maintain(grace_us=0).errors, [str(each).split(':')[0] for each in store.verify().problems]]))
store.close()
"""
CASES = [
    (release, kind)
    for release in RELEASES
    for kind in ("directory", "shared", "broker")
    if release <= V0_4 and (release, kind) != (V0_1, "shared")
]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("release", "kind"), CASES, ids=str)
@pytest.mark.rotated
def test_a_running_release_cannot_write_to_a_replaced_topic(tmp_path, request, release, kind):
    location = url = tmp_path / "store"
    with contextlib.ExitStack() as stack:
        if kind == "shared":
            location = url = request.getfixturevalue("database").url
            release.python("-c", f"import jjq; jjq.open({url!r}, data={tmp_path.as_uri()!r}).close()")
        elif kind == "broker":
            url = stack.enter_context(broker(location))["flight"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        old = stack.enter_context(
            subprocess.Popen([sys.executable, "-c", PROGRAM, url], env=release.environment(), **pipes)
        )
        assert old.stdout.readline()
        store = stack.enter_context(jjq.open(location, maintenance=False))
        store.swap_topic(store.draft_topic("t", comment="c", properties={"a": "b"}))
        alarms = ["topic_file"] if kind == "directory" else []  # a hidden topic's name is invalid to a release
        assert json.loads(old.communicate(b"\n")[0]) == [[], [], alarms]
        new = store.topic("t")
        assert values(new) == [b"by name"]
        if release >= V0_3 or kind == "broker":  # earlier ones drop unknown settings when they alter a topic
            assert (new.config.comment, new.config.properties) == ("c", (("a", "b"),))
        assert values(store.revert_topic("t", force=True)) == [b"old"]
        assert_intact(store)


@pytest.mark.exhaustive
def test_an_older_broker_refuses_the_new_calls(tmp_path):
    with broker(tmp_path, release=V0_4) as served, jjq.connect(served["flight"]) as store:
        topic = store.create_topic("t", schema={"n": "int32"})
        for call in (
            lambda: store.draft_topic("t"),
            lambda: store.rename_topic("t", "u"),
            lambda: store.alter_topic("t", comment="c"),
            lambda: store.alter_topic("t", change_columns={"n": int}),
        ):
            with pytest.raises(jjq.InvalidArgument):
                call()
        assert (topic.push({"n": 1}).offset, store.namespaces()) == (0, [])


@pytest.mark.exhaustive
def test_a_repair_by_a_release_keeps_both_topics(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("t").push(b"old")
        store.swap_topic(store.draft_topic("t")).push(b"new")
    V0_4.python("-c", "import sys; from jjq import recovery; recovery.repair(sys.argv[1])", tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        assert values(store.topic("t")) == [b"new"]
        assert values(store.revert_topic("t", force=True)) == [b"old"]


@pytest.mark.exhaustive
def test_an_older_broker_refuses_the_copies_that_it_cannot_keep_intact(tmp_path):
    with broker(tmp_path, release=V0_5) as served, jjq.connect(served["flight"]) as store:
        for name in ("broker", "producer"):
            store.create_topic(name, schema={"n": int}, timestamps=name).push_many([{"n": 1}, {"n": 2}])
        point = jjq.ReadPoint.of(store.topic("producer"))
        assert store.delete_rows("producer", "n = 1") == 1
        for call in (lambda: store.delete_rows("broker", "n = 1"), lambda: store.restore_topic("producer", point)):
            with pytest.raises(jjq.InvalidArgument):
                call()
        assert [topic.describe()["records"] for topic in store.topics()] == [2, 1]


@pytest.mark.rotated(V0_6)
def test_a_topic_that_an_older_version_replaced_outlasts_the_next_replacement(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t").push(b"good")
        before = moment()
        V0_6.python("-c", "import jjq, sys; jjq.open(sys.argv[1]).overwrite_topic('t', [b'bad'])", tmp_path / "store")
        store.overwrite_topic("t", [b"worse"])
        assert values(store.restore_topic("t", before)) == [b"good"]
