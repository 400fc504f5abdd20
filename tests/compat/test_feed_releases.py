"""The commits of a change feed beside release 0.10.0."""

import pytest

import jjq
from tests.compat.harness import V0_10, broker

pytestmark = pytest.mark.exhaustive


@pytest.mark.rotated(V0_10)
def test_versions_that_the_older_release_drops_stay_in_the_feed(tmp_path):
    with jjq.open(tmp_path / "store") as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", sync="none")
        V0_10.python(
            "-c",
            "import jjq, sys\n"
            "topic = jjq.open(sys.argv[1]).topic('t')\n"
            "for n in range(1, 1102): topic.push({'id': n}), topic.versions(1)",
            tmp_path / "store",
        )
        assert topic.versions(1, up_to=50)[0].version == 0
        feed = topic.change_feed(metadata=["_commit_version"]).read_all()
        assert feed["_commit_version"].to_pylist() == feed["id"].to_pylist() == list(range(1, 1102))


@pytest.mark.rotated(V0_10)
def test_older_broker_gives_a_feed_but_no_commits(tmp_path):
    with broker(tmp_path / "store", release=V0_10) as ready, jjq.connect(ready["flight"]) as store:
        topic = store.create_topic("t", schema={"id": int}, key="id")
        topic.push({"id": 1})
        assert topic.change_feed("-1 hour").read_all()["id"].to_pylist() == [1]
        for options in ({"metadata": ["_commit_version"]}, {"starting_version": 0}):
            with pytest.raises(jjq.InvalidArgument):
                topic.change_feed(**options)
