"""Release 0.10.0 beside corrections that store more about their series, and beside marks."""

import pytest

import jjq
from tests.compat.harness import V0_10, broker
from tests.support.brokers import serving
from tests.support.continued_topics import create, numbers, rows, stored

pytestmark = pytest.mark.slow


@pytest.mark.rotated(V0_10)
def test_both_releases_correct_one_series_in_turn(tmp_path):
    program = "import jjq, sys; store = jjq.open(sys.argv[1], maintenance=False); store.delete_rows('t', sys.argv[2])"
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = create(store)
        topic.push_many(rows(4, 5))
        store.create_subscriber("t", "s", start="latest").close()
        for n in (3, 2, 1, 0):
            V0_10.python("-c", program, str(tmp_path), f"n = {n}") if n % 2 else store.delete_rows("t", f"n = {n}")
        assert stored(store) == [(4, 4), (5, 5)]
        assert [topic.read(offset).read_all()["n"].to_pylist() for offset in (2, 5)] == [[4, 5], [5]]
        assert store.verify().ok


@pytest.mark.rotated(V0_10)
def test_an_older_broker_is_not_asked_for_a_mark(tmp_path):
    with broker(tmp_path / "store", release=V0_10) as urls, jjq.connect(urls["flight"]) as store:
        create(store).keep_offsets()
        store.overwrite_topic("t", rows(1, 1), "n = 1")
        assert stored(store) == list(enumerate([0, 2, 3, 1, 1]))


LOSES = """import jjq, pyarrow as pa, sys

with jjq.connect(sys.argv[1]) as store:
    swap = store.swap_topic

    def lose(*arguments, **options):
        store.swap_topic = swap
        store.delete_rows("t", "n = 3")
        return swap(*arguments, **options)

    store.swap_topic = lose
    try:
        store.overwrite_topic("t", [{"n": 1}] * 2, "n = 1")
    except jjq.CommitConflict:
        pass
"""


@pytest.mark.rotated(V0_10)
def test_an_older_client_that_loses_leaves_no_draft(tmp_path):
    with serving(tmp_path / "store") as served, jjq.connect(served.flight) as store:
        create(store)
        V0_10.python("-c", LOSES, served.flight)
        assert (numbers(store), "drafts" in store.topic("t").describe()) == ([0, 1, 2], False)
