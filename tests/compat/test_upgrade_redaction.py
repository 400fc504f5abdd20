"""The upgrade steps for redactions, from a store that release 0.17.0 wrote."""

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support.crashes import copy_store
from tests.support.redaction import (
    emails,
    files_with,
    short_recheck,  # noqa: F401
)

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


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    path = tmp_path_factory.mktemp("redacted") / "store"
    V0_17.python("-c", PROGRAM, path)
    return path


def test_repeated_redaction_erases_the_copies_that_the_release_has_left(released, tmp_path):
    path = copy_store(released, tmp_path / "store")
    with jjq.open(path, maintenance=False) as store:
        assert store.redact("visits", "user = 0") == 0
        store.maintain(grace_us=0)
        assert emails(store, "second") == [None, "bob@example.org", "cy@example.org", "dee@example.org"]
    assert files_with("ann@example.org", path) == []


def test_redaction_by_offset_selects_by_value_instead(released, tmp_path):
    with jjq.open(copy_store(released, tmp_path / "store"), maintenance=False) as store:
        with pytest.raises(jjq.InvalidArgument):
            store.redact("visits", "_offset = 2")
        assert store.redact("visits", "user = 1") == 1


def test_redaction_by_offset_works_after_its_copies_are_removed(released, tmp_path):
    with jjq.open(copy_store(released, tmp_path / "store"), maintenance=False) as store:
        store.erase_replaced("visits")
        for name in ("first", "second"):
            store.empty_topic(name)
        assert store.redact("visits", "_offset = 2") == 1
        assert emails(store) == [None, None]
