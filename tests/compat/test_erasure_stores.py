"""A release's vacuumed table, dead letters of dead letters, and Kafka-routed topic keep what erasures rely on."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.erasure_fixture import EMAILS
from tests.compat.harness import V0_18
from tests.support.redaction import emails, short_recheck
from tests.support.stores import assert_intact

__all__ = ["short_recheck"]

pytestmark = pytest.mark.parametrize("release", releases_since(V0_18))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        location = release.restore("erasure_shared_store", tmp_path, *servers)
    else:
        location = release.unpack("erasure_store", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        yield store
    assert_intact(location)


def test_vacuumed_table_keeps_its_base_without_a_history(store):
    topic = store.topic("vacuumed")
    assert topic.config.history_us is None
    topic.push({"user": 2, "email": "new"})
    assert store.maintain(grace_us=0).errors == []
    assert topic.table()["email"].to_pylist() == [EMAILS[1], "new"]


def test_redaction_reaches_the_dead_letters_of_dead_letters(store):
    store.delete_topic("first")
    assert store.redact("visits", "user = 0") == 1
    assert emails(store, "second") == [None, *EMAILS[1:]]


def test_topic_that_kafka_has_routed_refuses_the_hash(store):
    topic = store.topic("routed")
    with pytest.raises(jjq.InvalidArgument):
        topic.delete("1")
    assert topic.table()["value"].to_pylist() == [b"ann"]
    topic.delete("1", partition=1)
    assert len(topic.table()) == 0
