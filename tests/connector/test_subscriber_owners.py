"""A job's subscriber follows that job, and no trial."""

import shutil

import pytest

import jjq
from tests.support.connector_broker import broker
from tests.support.resumed_jobs import SCHEMA, append_in_foreach_batch, job

__all__ = ["broker", "job"]


def subscriber_offset(job):
    return job.store.subscriber("job").positions()[0]


@pytest.mark.parametrize("is_legacy", [False, True])
def test_job_with_a_new_checkpoint_for_each_run_moves_its_subscriber(job, is_legacy):
    job.source["subscriber"] = "job"
    for number in range(3):
        job.push(number)
        job.lose_checkpoint()
        job.start(is_legacy=is_legacy).run_steps()
        assert subscriber_offset(job) == number


@pytest.mark.parametrize("trial", ["copied checkpoint", "new checkpoint", "other sink"])
def test_trial_leaves_the_subscriber_of_its_job(job, trial):
    job.store.create_topic("trial", schema=SCHEMA)
    job.source["subscriber"] = "job"
    job.name(None)
    job.copy(1)
    original = job.checkpoint
    job.lose_checkpoint()
    if trial != "new checkpoint":
        shutil.copytree(original, job.checkpoint)
    job.push(2)
    query = job.start(topic="trial")
    if trial == "other sink":
        query.log_offsets()
        query.log_commit()
    query.finish()
    assert subscriber_offset(job) == 1
    job.checkpoint = original
    job.start().finish()
    assert subscriber_offset(job) == 2


def run_foreach_batch(job, topics, **options):
    """Run a micro-batch whose function appends to these topics, and then an idle trigger."""
    query = job.start(**options)
    query.log_offsets()
    for topic in topics:
        append_in_foreach_batch(job, query, topic)
    query.log_commit()
    query.report_finished()
    query.log_offsets()


@pytest.mark.sampled(5, fast=1)
@pytest.mark.parametrize("knows_id", [True, False])
@pytest.mark.parametrize("move", ["path", "host"])
@pytest.mark.parametrize("next_topics", [["out"], ["rare"], []])
def test_subscriber_follows_a_foreach_batch_job_that_has_moved(job, move, next_topics, knows_id, monkeypatch, caplog):
    job.source["subscriber"] = "job"
    job.name(None)
    job.push(1)
    run_foreach_batch(job, ["out"])
    if move == "path":
        job.checkpoint = job.checkpoint.rename(job.folder / "moved")
    else:
        monkeypatch.setattr("socket.gethostname", lambda: "another-pod")
    job.push(2)
    run_foreach_batch(job, next_topics, knows_id=knows_id)
    assert subscriber_offset(job) == 2
    assert caplog.records == []


@pytest.mark.parametrize(("trial_topics", "knows_id"), [(["trial"], True), (["trial"], False), ([], True)])
def test_trial_leaves_the_subscriber_of_a_foreach_batch_job(job, trial_topics, knows_id):
    job.source["subscriber"] = "job"
    job.name(None)
    job.push(1)
    run_foreach_batch(job, ["out"])
    original = job.checkpoint
    job.lose_checkpoint()
    for number in (2, 3):
        job.push(number)
        run_foreach_batch(job, trial_topics, knows_id=knows_id)
        assert subscriber_offset(job) == 1
    job.checkpoint = original
    run_foreach_batch(job, ["out"], knows_id=knows_id)
    assert subscriber_offset(job) == 3


@pytest.mark.parametrize("next_topic", ["out", "audit", "other"])
def test_foreach_batch_job_passes_its_subscriber_on_by_any_target_or_when_retired(job, next_topic, caplog):
    job.source["subscriber"] = "job"
    job.name(None)
    job.push(1)
    run_foreach_batch(job, ["out", "audit"])
    job.lose_checkpoint()
    job.push(2)
    run_foreach_batch(job, [next_topic])
    assert subscriber_offset(job) == (1 if next_topic == "other" else 2)
    assert len(caplog.records) == (1 if next_topic == "other" else 0)
    job.follow(caplog.text, accepts=False)
    job.push(3)
    run_foreach_batch(job, [next_topic])
    assert subscriber_offset(job) == 3


@pytest.mark.embedded
def test_broker_limits_only_other_queries_than_the_foreach_batch_job(job, broker):
    job.source["subscriber"] = "job"
    job.name(None)
    run_foreach_batch(job, ["out"])
    with jjq.connect(broker["broker"], token=broker["token"]) as remote:
        positions = remote.backend.writer_positions()
        assert positions.owners(["job"], job.start().id) == []
        assert positions.owners(["job"]) == []  # without a query ID
        assert [owner.subscribers for owner in positions.owners(["job"], "trial")] == [["job"]]


def test_trial_with_a_sink_does_not_take_the_subscriber_of_a_foreach_batch_job(job):
    job.source["subscriber"] = "job"
    job.name(None)
    job.push(1)
    run_foreach_batch(job, ["out"])
    original = job.checkpoint
    job.lose_checkpoint()
    job.start(topic="trial").finish()
    job.checkpoint = original
    job.push(2)
    run_foreach_batch(job, [])
    assert subscriber_offset(job) == 2


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("is_dropped", [True, False], ids=["dropped", "renamed"])
@pytest.mark.parametrize("has_sink", [True, False])
def test_subscriber_is_free_once_its_writers_table_is_dropped(job, is_dropped, has_sink):
    job.source["subscriber"] = "job"
    job.copy(1)
    job.store.overwrite_topic("out", [{"n": 9}])
    if is_dropped:
        job.store.delete_topic("out")
    else:
        job.store.rename_topic("out", "moved")
    job.name(None)
    job.lose_checkpoint()
    job.push(2)
    if has_sink:
        job.start(topic="other").finish()
    else:
        run_foreach_batch(job, [])
    assert subscriber_offset(job) == (2 if is_dropped else 1)


@pytest.mark.parametrize("target", ["out", "other"])
def test_subscriber_passes_to_a_redeployment_or_from_a_retired_job(job, target, caplog):
    job.source["subscriber"] = "job"
    job.copy(1)
    job.name("next")
    job.sink["topic"] = target
    job.lose_checkpoint()
    job.copy(2)
    assert subscriber_offset(job) == (2 if target == "out" else 1)
    job.follow(" ".join(line for line in caplog.messages if "subscriber" in line), accepts=False)
    job.copy(3)
    assert subscriber_offset(job) == 3


def test_subscriber_that_its_job_does_not_move_has_a_problem_until_the_owner_is_retired(job):
    def problem_codes():
        [subscriber] = [reader for reader in job.store.stats()["readers"] if reader["kind"] == "subscriber"]
        return [problem["code"] for problem in subscriber["problems"]]

    job.store.create_topic("new", schema=SCHEMA)
    job.source["subscriber"] = "job"
    job.name(None)
    job.push(1)
    run_foreach_batch(job, ["out"])
    [owner] = job.store.writers()
    job.push(2)
    assert problem_codes() == []
    job.lose_checkpoint()
    run_foreach_batch(job, ["new"])
    assert (subscriber_offset(job), problem_codes()) == (1, ["warning"])
    job.store.retire_job(owner.id)
    job.push(3)
    run_foreach_batch(job, ["new"])
    assert (subscriber_offset(job), problem_codes()) == (3, [])
