"""A query's report is validated, and a bad one that is already stored does not break the status."""

import json

import pytest

import jjq
from jjq.api.jobs import QuerySource
from jjq.catalog.job_list import FailedStart, JobListCatalog, QueryFailure, QueryProgress
from tests.support.job_commits import commit_query, offsets_in

SOURCE = QuerySource("job", "t", "out")
NOT_TEXT = [{}, [], 0, False, {"v": 1}]
MAX_STATUS_BYTES = 100_000


def with_topics(topics, **fields):
    return json.dumps({"v": 1, "topics": topics, **fields})


BAD_OFFSETS = {
    "huge offset": lambda topic: offsets_in(topic, 10**400),
    "negative offset": lambda topic: offsets_in(topic, -(10**400)),
    "huge partition": lambda topic: with_topics({"t": {"id": topic.id, "9" * 30: [0, 0]}}),
    "huge version": lambda topic: with_topics({"t": {"id": topic.id, "0": [0, 0], "version": 10**30}}, feed=True),
    "huge lineage": lambda topic: with_topics({"t": {"id": topic.id, "0": [0, 10**30]}}, feed=True),
    "null byte": lambda topic: with_topics({"t": {"id": "\0", "0": [0, 0]}}),
    "long name": lambda topic: with_topics({"t": {"id": topic.id}, "n" * 200_000: {"id": "other"}}),
    "long Kafka name": lambda topic: json.dumps({"n" * 200_000: {"0": 1}}),
    "many topics": lambda topic: with_topics({"t": {"id": topic.id}} | {f"t{n}": {"id": "x"} for n in range(20_000)}),
    "long text": lambda topic: offsets_in(topic, 0, padding="x" * (5 << 20)),
}


@pytest.mark.parametrize("offsets", NOT_TEXT, ids=repr)
def test_start_offsets_that_are_not_text_are_refused(store, offsets):
    with pytest.raises(jjq.InvalidArgument):
        store.backend.jobs().set_failed_start(SOURCE, "query", offsets)
    assert store.stats()["readers"] == []


@pytest.mark.slow
@pytest.mark.sampled(5)
@pytest.mark.parametrize("kind", BAD_OFFSETS)
def test_start_offsets_that_no_source_can_have_are_refused(store, kind):
    offsets = BAD_OFFSETS[kind](store.create_topic("t"))
    with pytest.raises(jjq.InvalidArgument):
        store.backend.jobs().set_failed_start(SOURCE, "query", offsets)
    assert store.stats()["readers"] == []


@pytest.mark.parametrize(
    ("target", "query_id"), [(0, "query"), ("t" * 2000, "query"), ("out", "q" * 2000)], ids=list("abc")
)
def test_odd_target_or_query_id_is_refused(store, target, query_id):
    offsets = offsets_in(store.create_topic("t"), 0)
    with pytest.raises(jjq.InvalidArgument):
        store.backend.jobs().set_failed_start(SOURCE._replace(target=target), query_id, offsets)


@pytest.mark.sampled(fast=5)
@pytest.mark.embedded
@pytest.mark.parametrize("kind", [*BAD_OFFSETS, "not text"])
def test_stored_bad_reports_are_listed_with_unknown_lag(store, kind):
    topic = store.create_topic("t")
    topic.push(b"unread")
    commit_query(store, "progress", [offsets_in(topic, 0)], ["a"], is_sink=False)
    commit_query(store, "failure", [offsets_in(topic, 0)], ["b"], is_sink=False)
    offsets = {} if kind == "not text" else BAD_OFFSETS[kind](topic)
    catalog = JobListCatalog(store.context.catalog.driver)
    now = store.context.now_us() + 1
    catalog.set_failed_start("start-1", FailedStart("start-1", "job", "out", "q" * 200_000, offsets, now))
    catalog.save_progress("progress", QueryProgress(now, (offsets,)))
    catalog.set_failure(["failure"], QueryFailure(now, source_offsets=(offsets,)))

    readers = store.stats()["readers"]
    assert {reader["id"]: reader["lag"] for reader in readers} == dict.fromkeys(["start-1", "progress", "failure"])
    assert len(json.dumps(store.stats()["jobs"])) < MAX_STATUS_BYTES
    assert store.retire_job("start-1")
