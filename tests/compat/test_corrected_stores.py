"""Swaps, renames, `txnAppId` writers and guessed types that a release stored are continued, in both kinds of store."""

import json

import pytest

import jjq
from jjq import recovery
from tests.compat.cases import releases_since
from tests.compat.corrected_fixture import write_versions
from tests.compat.harness import V0_5, V0_18
from tests.crash.losing import lose_catalog
from tests.support.stores import assert_intact


@pytest.fixture(params=releases_since(V0_5))
def release(request):
    return request.param


@pytest.fixture(params=["directory", "rebuilt", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        return release.restore("corrected_shared_store", tmp_path, *servers)
    path = release.unpack("corrected_store", tmp_path) / "store"
    if request.param == "rebuilt":
        lose_catalog(path)
        recovery.repair(path)
    return str(path)


@pytest.fixture
def store(location):
    with jjq.open(location, maintenance=False) as opened:
        opened.create_namespace("unused")  # the first write to a restored database starts new lineages
        yield opened
    assert_intact(location)


def ids(topic):
    return topic.read().read_all()["id"].to_pylist()


@pytest.mark.slow
def test_replaced_topics_stay_hidden_and_can_be_reverted(release, store):
    names = {topic.name for topic in store.topics()} - {"piped.dead"}
    assert names == {"events", "loaded", "piped", "replaced", "reverted", "sales.renamed"}
    assert store.topic("replaced").config.comment == "Orders"
    assert [ids(store.topic(name)) for name in ("replaced", "reverted")] == [[2, 3], [1]]
    assert [ids(store.revert_topic(name)) for name in ("replaced", "reverted")] == [[1], [2, 3]]
    old_end = 2 if release < V0_18 else 3  # The first replacements began at 0 again.
    assert store.topic("replaced").push({"id": 9}).offset == old_end + 1


@pytest.mark.slow
@pytest.mark.sampled(2, each="release")
def test_renamed_topic_keeps_its_records_and_large_object(store):
    topic = store.rename_topic("sales.renamed", "former")
    topic.push({"id": 6})
    assert ids(topic) == [4, 5, 6]
    with store.open_object(next(topic.records(topic.plan(0, 0, 1)))) as stream:
        assert stream.read() == b"content"


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_repeated_txn_version_is_skipped(store, location):
    write_versions(location, 7, 8)
    assert store.topic("loaded").read().read_all().num_rows == 8
    assert {writer.id: writer.last_batch for writer in store.writers()}["nightly"] == 8


@pytest.mark.parametrize("location", ["directory", pytest.param("shared", marks=pytest.mark.slow)], indirect=True)
@pytest.mark.sampled(2, each="release")
def test_pipe_keeps_rescued_values_and_replaces_guessed_types(store):
    store.topic("events").push('{"id": "three", "price": 0.5, "tags": [1], "size": {"cm": 2}}')
    assert [(pipe.rows, pipe.rescued, pipe.dead) for pipe in store.run_pipes()] == [(3, 2, 0)]
    table = store.topic("piped").read().read_all().to_pydict()
    assert (table["price"], table["tags"]) == ([0, 2, 0.5], [[], None, [1]])
    assert table["size"] == [{"cm": None}, None, {"cm": 2}]
    assert [text and json.loads(text) for text in table["_rescued"]] == [None, {"id": "two"}, {"id": "three"}]
