"""Listing the jobs costs the same at any width."""

from tests.support.costs import counting
from tests.support.job_commits import commit_query, offsets_in, record_export


def test_jobs_are_listed_in_a_fixed_number_of_round_trips(shared):
    store = shared.open()
    for number in range(10):
        topic = store.create_topic(f"t{number}", partitions=100)
        record_export(store, topic.name, f"/copy{number}")
        commit_query(store, f"job{number}", [offsets_in(topic, *[0] * 100)], ["out"])
        topic.push(b"x")
    with counting() as cost:
        jobs = store.backend.jobs().all(None)
    assert [job["lag"] for job in jobs] == [1] * 20
    assert cost.round_trips <= 5  # four, and sometimes one for the store's clock
    assert cost.store_wide_locks == 0
