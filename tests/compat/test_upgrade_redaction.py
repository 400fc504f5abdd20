"""A redaction reaches the dead letters that release 0.17.0 wrote."""

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support.redaction import (
    emails,
    files_with,
    short_recheck,  # noqa: F401
)

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, jjq

def reject_all(topic, dead_letter):
    with store.channel(topic, "work", create=True, max_attempts=1, dead_letter=dead_letter) as channel:
        for message in channel.receive(10, timeout=10):
            message.requeue(reason=message.record.value["email"])

with jjq.open(sys.argv[1], maintenance=False) as store:
    for name, names in (("visits", ["ann", "bob", "cy"]), ("others", ["dee"])):
        topic = store.create_topic(name, schema={"user": int, "email": str}, compression=None)
        topic.push_many([{"user": user, "email": f"{name}@example.org"} for user, name in enumerate(names)])
        reject_all(name, "first")
    reject_all("first", "second")
    store.delete_rows("visits", "user = 2")
    assert store.redact("visits", "user = 0") == 1
"""


def test_repeated_redaction_erases_the_copies_that_the_release_has_left(tmp_path):
    path = tmp_path / "store"
    V0_17.python("-c", PROGRAM, path)
    with jjq.open(path, maintenance=False) as store:
        assert store.redact("visits", "user = 0") == 0
        store.maintain(grace_us=0)
        assert emails(store, "second") == [None, "bob@example.org", "cy@example.org", "dee@example.org"]
    assert files_with("ann@example.org", path) == []
