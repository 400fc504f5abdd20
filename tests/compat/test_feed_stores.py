"""A release's change feeds keep their commits, its streams of them carry on, and its topics keep their offsets."""

import json

import pytest

import jjq
from jjq.migration import migrate
from tests.compat.cases import releases_since
from tests.compat.feed_fixture import POLLS, commits
from tests.compat.harness import V0_11
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_11))


@pytest.fixture(params=["directory", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("shared", "migrated"))])
def store(request, release, tmp_path):
    servers = map(request.getfixturevalue, ("database", "bucket"))
    if request.param == "shared":
        location = release.restore("feed_shared_store", tmp_path / "fixture", *servers)
    else:
        location = release.unpack("feed_store", tmp_path / "fixture") / "store"
    if request.param == "migrated":
        database, bucket = servers
        migrate(location, location := database.url, data=bucket.url)
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        yield store
    assert_intact(location)


def test_changes_keep_their_versions_and_times(store, tmp_path):
    released, keyed = json.loads((tmp_path / "fixture/commits.json").read_text()), store.topic("keyed")
    assert {name: commits(store.topic(name)) for name in ("keyed", "late")} == released
    assert [row[:3] for row in commits(keyed, starting_version=3, ending_version=3)] == [[3, 3, "insert"]]
    keyed.push({"id": 1})
    later = commits(keyed, starting_version=POLLS + 1)
    assert [row[1:3] for row in later] == [[1, "delete"], [2, "delete"], [1, "insert"]]


@pytest.mark.sampled(2, each="release")
def test_topics_keep_their_offsets_with_or_without_a_mark(store):
    for name in ("marked", "unmarked"):
        store.delete_rows(name, "id = 2")
    assert [store.topic(name).push({"id": 6}).offset for name in ("marked", "unmarked")] == [6, 6]


@pytest.mark.spark
def test_stream_of_commits_resumes_at_the_next_version(plain_spark, release, tmp_path):
    directory = release.unpack("commits_checkpoint", tmp_path / "fixture")
    plain_spark.run("commits", directory)
    with jjq.open(directory / "store", maintenance=False) as store:
        rows = store.topic("sink").read().read_all().to_pylist()
    found = sorted((row["version"], row["number"], row["change"]) for row in rows)
    assert found == [(2, 0, "delete"), (3, 3, "insert"), (4, 4, "insert"), (5, 1, "delete")]
