"""An operator follows the advice of a stream's errors, and gets the rows that it promises."""

import pytest

import jjq
from tests.support import readers


class BadRecord(Exception):
    """The job fails on a record."""


class Job:
    """A query with a checkpoint. Like Spark, it logs a micro-batch's end first, and repeats an unfinished one."""

    def __init__(self, store):
        self.store = store
        self.written = []
        self._committed = None
        self._logged = None

    def run(self, **options):
        reader = readers.stream(self.store, startingOffsets="earliest", **options)
        self._committed = self._committed or reader.initialOffset()
        while True:
            end = self._logged or readers.json_round_trip(reader.latestOffset(self._committed, readers.ALL))
            if end == self._committed:
                return
            self._logged = end
            ids = [row["id"] for row in readers.rows(reader, reader.partitions(self._committed, end))]
            if None in ids:
                raise BadRecord
            self.written += ids
            self._committed = end
            self._logged = None

    def loss(self, **options):
        with pytest.raises(jjq.DataLoss) as caught:
            self.run(**options)
        return caught.value


def push(store, *ids):
    store.topic("t").push_many([{"id": value} for value in ids])


@pytest.fixture(params=["failed", "stopped"])
def job(store, request):
    """A job that has written 1, and has 2, a bad record and 4 before it."""
    store.create_topic("t", schema={"id": int})
    push(store, 1)
    job = Job(store)
    job.run()
    push(store, 2, None, 4)
    if request.param == "failed":
        with pytest.raises(BadRecord):
            job.run()
    return job


def erase_bad_record(store):
    store.delete_rows("t", "id IS NULL")
    store.erase_replaced("t")
    push(store, 5)


def replace_and_erase_all_records(store):
    store.overwrite_topic("t", [{"id": 1}, {"id": 2}, {"id": 4}])
    store.erase_replaced("t")
    push(store, 5)


def test_filter_passes_a_bad_record(job):
    job.run(where="id IS NOT NULL")
    assert job.written == [1, 2, 4]


def test_filter_passes_a_deleted_record_that_the_replaced_topic_still_has(store, job):
    store.delete_rows("t", "id IS NULL")
    push(store, 5)
    assert "option where" in job.loss().message
    job.run(skipChangeCommits=True, where="id IS NOT NULL")
    assert job.written == [1, 2, 4, 5]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("has_skipped_before", [False, True])
def test_query_that_skips_corrections_gets_the_neighbours_of_an_erased_record(store, job, has_skipped_before):
    if has_skipped_before:
        with pytest.raises(BadRecord):
            job.run(skipChangeCommits=True)
    erase_bad_record(store)
    job.run(skipChangeCommits=True)
    assert job.written == [1, 2, 4, 5]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("skips", "outcome", "written"), [(True, "skips", [1, 5]), (False, "repeats", [1, 1, 2, 4, 5])]
)
def test_error_says_what_continuing_does_after_an_erasure(store, job, skips, outcome, written):
    replace_and_erase_all_records(store)
    assert job.loss(skipChangeCommits=skips).details["continuing"] == outcome
    job.run(skipChangeCommits=skips, failOnDataLoss=False)
    assert job.written == written


def test_both_remedies_for_erased_records_lose_nothing(store, job):
    replace_and_erase_all_records(store)
    assert "startingOffsets=earliest" in job.loss(skipChangeCommits=True).message
    job.run(failOnDataLoss=False)
    assert job.written == [1, 1, 2, 4, 5]
    fresh = Job(store)
    fresh.run(skipChangeCommits=True)
    assert fresh.written == [1, 2, 4, 5]


@pytest.mark.parametrize("skips", [False, True])
def test_recreated_topic_is_read_from_its_beginning(store, job, skips):
    store.delete_topic("t")
    store.create_topic("t", schema={"id": int})
    push(store, 1, 2, 4)
    assert job.loss(skipChangeCommits=skips).details["continuing"] == "repeats"
    job.run(skipChangeCommits=skips, failOnDataLoss=False)
    assert job.written == [1, 1, 2, 4]


def test_renamed_topic_is_followed_under_its_new_name(store, job):
    store.rename_topic("t", "u")
    store.create_topic("t", schema={"id": int})
    assert "'u'" in job.loss(where="id IS NOT NULL").message
    job.run(subscribe="u", where="id IS NOT NULL")
    assert job.written == [1, 2, 4]


def test_continuing_after_a_trim_skips_only_the_removed_records(store, job):
    store.topic("t").trim({0: 3})
    assert job.loss().lost == 2
    job.run(failOnDataLoss=False)
    assert job.written == [1, 4]


def test_checkpoint_of_another_topic_still_works_after_the_refusal(store, job):
    store.create_topic("u", schema={"id": int})
    job.loss(subscribe="u")
    job.run(where="id IS NOT NULL")
    assert job.written == [1, 2, 4]
