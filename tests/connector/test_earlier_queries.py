"""A new writer is warned if a stopped query has already copied its records into its target."""

import re
import time

import pytest

import jjq
from jjq.history.queries import QueryInfo
from jjq.server.auth.tokens import TokenFile
from tests.support.connector_broker import broker
from tests.support.resumed_jobs import (
    SCHEMA,
    create_keyed_target,
    delete_from_target,
    empty_target,
    job,
    nothing,
    push_to_target,
    recreate_target,
    rename_source,
    rename_target,
    replace_target,
)

__all__ = ["broker", "job"]


def run_and_lose_checkpoint(job, next_name="job"):
    job.name(None)
    job.copy(1, 2)
    job.name(next_name)
    job.lose_checkpoint()


@pytest.mark.slow
@pytest.mark.parametrize("next_name", ["job", None])
@pytest.mark.parametrize("is_legacy", [False, True])
def test_repeating_job_is_warned_once_and_the_advice_gives_each_row_once(job, next_name, is_legacy, caplog):
    run_and_lose_checkpoint(job, next_name)
    job.start(is_legacy=is_legacy).run_steps()
    job.copy(3)
    [warning] = caplog.messages
    assert job.rows() == [1, 1, 2, 2, 3]

    job.follow(warning, accepts=False)
    [earlier_writer] = re.findall(r"writerId to '(.*?)'", warning)
    job.name(earlier_writer)
    job.copy(4)
    assert job.rows() == [1, 2, 3, 4]
    assert caplog.messages == [warning]


def correct_source(job):
    job.store.delete_rows("t", "n = 1")


def empty_and_refill_target(job):
    empty_target(job)
    push_to_target(job)


def continue_by_hand(job):
    [writer] = job.store.writers()
    [job.source["startingOffsets"]] = writer.query.source_offsets


def read_another_source(job):
    job.store.create_topic("other", schema=SCHEMA)
    job.source["topic"] = "other"


REPEATING = [nothing, rename_source, rename_target, correct_source, delete_from_target]
HEALTHY = [empty_and_refill_target, replace_target, recreate_target, continue_by_hand, read_another_source]


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize("operation", REPEATING + HEALTHY)
def test_only_a_start_that_repeats_rows_is_warned(job, operation, caplog):
    run_and_lose_checkpoint(job)
    operation(job)
    job.copy(3)
    is_repeating = operation in REPEATING
    assert (job.rows().count(2) == 2) == is_repeating
    assert len(caplog.records) == int(is_repeating)


@pytest.mark.parametrize(("next_name", "warning_count"), [("job", 1), (None, 0)])
def test_upsert_that_starts_over_is_warned_only_if_it_means_to_resume(job, next_name, warning_count, caplog):
    create_keyed_target(job)
    run_and_lose_checkpoint(job, next_name)
    job.copy(3)
    assert len(caplog.records) == warning_count


@pytest.mark.slow
def test_query_that_commits_meanwhile_counts_as_running(job, caplog, monkeypatch):
    job.copy(1)
    first_query = job.start()
    job.name("other")
    job.lose_checkpoint()
    second_query = job.start()
    now = time.time()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now - 0.001)  # the log rounds up to milliseconds
        second_query.log_offsets()
    job.push(2)
    first_query.finish()
    second_query.finish()
    assert job.rows() == [1, 1, 2, 2]
    assert caplog.records == []


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(("application", "subscriber", "warning_count"), [("a", "b", 0), ("a", "a", 1), ("b", "b", 1)])
def test_queries_of_one_application_with_their_own_subscribers_are_two_jobs(
    job, application, subscriber, warning_count, caplog, monkeypatch
):
    names_in_task = "pyspark_jjq.write.writer.names_in_task"
    monkeypatch.setattr(names_in_task, lambda *_: QueryInfo(application_id="a"))
    job.source["subscriber"] = "a"
    run_and_lose_checkpoint(job)
    monkeypatch.setattr(names_in_task, lambda *_: QueryInfo(application_id=application))
    job.source["subscriber"] = subscriber
    job.copy(3)
    assert len(caplog.records) == warning_count


@pytest.mark.embedded
def test_broker_shows_a_querys_sources_only_to_their_readers(job, request):
    job.source["subscriber"] = "job"
    job.copy(1)
    tokens = TokenFile(job.store.path / "tokens.json")
    job_token, _ = tokens.create("copy", read=("t",), write=("out",))
    loader_token, _ = tokens.create("loader", write=("out",))
    reader_token, _ = tokens.create("viewer", read=("t",))
    address = request.getfixturevalue("broker")["broker"]

    def describe(token):
        with jjq.connect(address, token=token) as remote:
            [query] = remote.backend.writer_positions().table_queries(job.target.id)
        return query.writer, query.subscribers, [source.offsets for source in query.sources]

    assert describe(job_token) == ("job", ["job"], [{0: 1}])
    assert describe(loader_token) == ("job", [], [])
    with pytest.raises(jjq.Forbidden):
        describe(reader_token)


@pytest.mark.embedded
def test_broker_hides_the_writers_from_before_a_rename(job, request):
    job.copy(1)
    job.store.rename_topic("out", "news")
    tokens = TokenFile(job.store.path / "tokens.json")
    loader_token, _ = tokens.create("loader", write=("news",))
    owner_token, _ = tokens.create("owner", read=("*",), write=("news",))
    address = request.getfixturevalue("broker")["broker"]
    for token, writer in ((loader_token, ""), (owner_token, "job")):
        with jjq.connect(address, token=token) as remote:
            queries = remote.backend.writer_positions().table_queries(remote.topic("news").id)
        assert [query.writer for query in queries] == [writer]
