"""Every operation on a job's source, target and store, with a kept and a lost checkpoint.

The job copies 1 and 2 in separate micro-batches, something happens, and then 3 arrives. If the job is refused, the test runs
the commands in its error.
"""

import functools
import json
import logging
import re
import uuid

import pyarrow as pa
import pytest

import jjq
import jjq.recovery
from jjq.history.queries import QueryInfo
from jjq.server.auth.tokens import TokenFile
from pyspark_jjq.write.writer import StreamWriter
from tests.support.connector_broker import broker
from tests.support.resumed_jobs import (
    SCHEMA,
    Case,
    Job,
    add_source_partition,
    append_in_foreach_batch,
    back_up_store,
    create_keyed_target,
    delete_from_target,
    delete_key_from_target,
    either_advice,
    either_checkpoint,
    empty_source,
    empty_target,
    job,
    overwrite_target,
    push_to_target,
    rebuild_catalog,
    recreate_target,
    rename_source,
    rename_target,
    replace_target,
    restore_cold_store,
    restore_last_commit,
    restore_store,
    restore_target,
    revert_target,
    rewrite_target,
)
from tests.support.writers import micro_batch, sink

__all__ = ["broker", "job"]

CONTINUED = [
    Case([rename_source], [1, 2, 3]),
    Case([empty_source], [1, 2, 3]),
    Case([add_source_partition], [1, 2, 3]),
    Case([rename_target], [1, 2, 3]),
    Case([push_to_target], [1, 2, 3, 9]),
    Case([empty_target], [3], warns=True),
    Case([empty_target, push_to_target], [3, 9]),
    Case([overwrite_target], [3, 9]),
    Case([overwrite_target], [3, 9], before=create_keyed_target),
    Case([delete_from_target], [2, 3]),
    Case([push_to_target, restore_last_commit], [1, 2, 3]),
    Case([delete_from_target, restore_last_commit], [1, 2, 3]),
    Case([overwrite_target, restore_last_commit], [2, 3], between=delete_from_target),
    Case([delete_from_target, restore_last_commit], [1, 2, 3], before=create_keyed_target),
    Case([overwrite_target, restore_last_commit], [1, 2, 3], before=create_keyed_target),
    Case([replace_target, restore_last_commit], [1, 2, 3], before=create_keyed_target),
    Case([restore_target, restore_last_commit], [1, 2, 3], before=create_keyed_target),
    Case([overwrite_target, revert_target], [1, 2, 3]),
    Case([replace_target, revert_target], [1, 2, 3]),
    Case([restore_target, revert_target], [1, 2, 3]),
]
REFUSED = [
    Case([restore_target], [1, 3]),
    Case([restore_target], [1, 3], before=create_keyed_target),
    Case([restore_target, rename_target], [1, 3]),
    Case([delete_from_target, restore_target], [1, 3]),
    Case([delete_key_from_target, restore_target], [1, 3], before=create_keyed_target),
    Case([revert_target], [1, 3], between=rewrite_target),
    Case([replace_target], [3]),
    Case([recreate_target], [3]),
]


@pytest.mark.slow
@pytest.mark.sampled(12)
@either_checkpoint
@pytest.mark.parametrize("case", CONTINUED, ids=str)
def test_job_continues(job, case, keeps_checkpoint, caplog):
    case.run(job, keeps_checkpoint)
    caplog.clear()
    job.start().finish()
    assert job.rows() == case.rows
    assert ("jjq writer reset job" in caplog.text) == (case.warns and not keeps_checkpoint)


@pytest.mark.slow
@pytest.mark.sampled(12)
@either_advice
@either_checkpoint
@pytest.mark.parametrize("case", REFUSED, ids=str)
def test_job_with_undone_commits_is_refused_until_its_advice_is_followed(job, case, keeps_checkpoint, accepts):
    case.run(job, keeps_checkpoint)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    job.lose_checkpoint()
    job.copy(4)
    expected = case.rows if accepts else [1, 2, 3]
    assert job.rows() == [*expected, 4]


@pytest.mark.slow
@pytest.mark.sampled(4)
@either_checkpoint
@pytest.mark.parametrize("operation", ["recreate", "restore", "delete"])
def test_job_whose_source_was_replaced_stops_before_it_writes(job, operation, keeps_checkpoint):
    job.copy(1)
    version = job.store.topic("t").versions(1)[0].version
    job.copy(2)
    if operation == "recreate":
        job.store.delete_topic("t")
        job.store.create_topic("t", schema=SCHEMA)
    elif operation == "restore":
        job.store.restore_topic("t", version=version)
    else:
        job.store.delete_rows("t", "n = 1")
    if not keeps_checkpoint:
        job.lose_checkpoint()
    with pytest.raises(jjq.DataLoss):
        job.copy(3)
    assert job.rows() == [1, 2]


@pytest.mark.slow
@pytest.mark.embedded
@either_checkpoint
@pytest.mark.parametrize("operations", [[rebuild_catalog], [back_up_store, restore_store]], ids=["repair", "backup"])
def test_job_continues_in_a_recovered_store_that_has_all_its_commits(job, operations, keeps_checkpoint):
    Case(operations, []).run(job, keeps_checkpoint)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.embedded
@either_advice
@either_checkpoint
def test_job_is_refused_after_a_cold_restore(job, keeps_checkpoint, accepts):
    job.store.alter_topic("t", segment_rows=1)
    job.store.create_topic("out", schema=SCHEMA, segment_rows=1)
    Case([restore_cold_store], []).run(job, keeps_checkpoint)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    starts_again = accepts and not keeps_checkpoint
    assert job.rows() == ([1, 1, 2, 2, 3] if starts_again else [1, 2, 3])


@pytest.mark.slow
@pytest.mark.embedded
@either_advice
@pytest.mark.parametrize("saved_rows", [[], [1]])
def test_checkpoint_ahead_of_a_restored_store_is_refused(job, saved_rows, accepts):
    job.store.create_topic("out", schema=SCHEMA)
    job.copy(*saved_rows)
    job.push(2)
    back_up_store(job)
    job.start().finish()
    restore_store(job)
    job.push(3)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    assert job.rows() == saved_rows + ([3] if accepts else [2, 3])


def copy_from_kafka(job, batch, **options):
    """Commit a micro-batch whose only row is its number."""
    query = job.start()
    (job.checkpoint / f"offsets/{batch}").write_text("v1\n{}\n" + json.dumps({"k": {"0": batch + 1}}))
    target = sink(job.store, checkpointLocation=job.checkpoint, **job.sink)
    micro_batch(target, [pa.record_batch({"n": [batch]})], batch, query=query.id, **options)


def test_gap_in_the_micro_batches_from_kafka_is_accepted_only_once(job):
    job.name(None)
    copy_from_kafka(job, 0)
    with pytest.raises(jjq.WriterConflict) as raised:
        copy_from_kafka(job, 2)
    job.follow(raised.value.message, accepts=True)
    copy_from_kafka(job, 2)
    with pytest.raises(jjq.WriterConflict):
        copy_from_kafka(job, 4)
    assert job.rows() == [0, 2]


def test_batches_of_real_time_mode_are_no_gap(job):
    copy_from_kafka(job, 0)
    job.target.push({"n": 1})
    copy_from_kafka(job, 2)
    assert job.rows() == [0, 1, 2]


def test_complete_mode_needs_no_earlier_micro_batch(job):
    create_keyed_target(job)
    copy_from_kafka(job, 0, complete=True)
    copy_from_kafka(job, 2, complete=True)
    assert job.rows() == [2]


def test_query_of_another_format_is_not_advised_to_resume(job):
    copy_from_kafka(job, 0)
    job.lose_checkpoint()
    with pytest.raises(jjq.WriterConflict) as raised:
        copy_from_kafka(job, 0)
    assert "resumeWriter" not in raised.value.message
    job.follow(raised.value.message, accepts=False)
    copy_from_kafka(job, 0)
    assert job.rows() == [0]


def test_query_without_resume_writer_continues_after_a_restore(job):
    job.name(None)
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    job.start().finish()
    assert job.rows() == [1, 3]


@pytest.mark.slow
@pytest.mark.parametrize("operation", [restore_target, recreate_target])
def test_acceptance_does_not_cover_a_later_restore(job, operation):
    job.copy(1, 2)
    job.store.backend.writer_positions().accept("job")
    operation(job)
    job.push(3)
    job.refusal()


@pytest.mark.slow
@either_advice
def test_advice_works_for_a_target_that_to_table_has_recreated(job, accepts, monkeypatch):
    Case([recreate_target], []).run(job, keeps_checkpoint=True)
    monkeypatch.setattr(StreamWriter, "__init__", functools.partialmethod(StreamWriter.__init__, is_first=True))
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    assert job.rows() == ([3] if accepts else [1, 2, 3])


@pytest.mark.slow
@pytest.mark.embedded
@either_advice
@pytest.mark.parametrize(("operation", "rows"), [(restore_target, [1, 3]), (replace_target, [3])])
def test_rebuilt_catalog_does_not_hide_undone_commits(job, operation, rows, accepts):
    Case([operation, rebuild_catalog], []).run(job, keeps_checkpoint=True)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    job.copy(4)
    expected = rows if accepts else [1, 2, 3]
    assert job.rows() == [*expected, 4]


@pytest.mark.slow
@pytest.mark.embedded
@either_advice
@either_checkpoint
def test_rebuilt_catalog_does_not_hide_the_restore_of_a_keyed_table(job, keeps_checkpoint, accepts):
    Case([restore_target, rebuild_catalog], [], before=create_keyed_target).run(job, keeps_checkpoint)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    job.copy(4)
    assert job.rows() == ([1, 3, 4] if accepts else [1, 2, 3, 4])


@pytest.mark.slow
@pytest.mark.embedded
def test_job_continues_after_a_rebuild_if_it_wrote_last_to_its_keyed_table(job):
    Case([rebuild_catalog], [], before=create_keyed_target, between=push_to_target).run(job, keeps_checkpoint=True)
    job.start().finish()
    assert job.rows() == [1, 2, 3, 9]


@pytest.mark.slow
@pytest.mark.embedded
def test_reset_writer_continues_if_it_has_committed_since_the_store_was_restored(job):
    job.copy(1)
    back_up_store(job)
    restore_store(job)
    job.copy(2)
    job.store.reset_writer("job")
    job.copy(3)
    assert job.rows() == [1, 2, 3]


def restore_one_of_several_targets(job):
    routes = job.store.create_topic("routes", schema={"topic": str, "value": str})
    job.source["topic"] = "routes"
    job.sink["topic"] = None
    for name in ("a", "a", "b"):
        routes.push({"topic": name, "value": "x"})
        job.start().finish()
    job.store.restore_topic("a", version=1)
    routes.push({"topic": "b", "value": "x"})


@pytest.mark.slow
@pytest.mark.embedded
def test_rebuilt_catalog_does_not_hide_the_restore_of_one_of_several_targets(job):
    restore_one_of_several_targets(job)
    rebuild_catalog(job)
    job.follow(job.refusal(), accepts=True)
    job.start().finish()
    assert job.store.topic("b").read().read_all().num_rows == 2


@pytest.mark.slow
@either_checkpoint
def test_restore_of_one_of_several_targets_is_refused(job, keeps_checkpoint):
    restore_one_of_several_targets(job)
    if not keeps_checkpoint:
        job.lose_checkpoint()
    job.refusal()


@pytest.mark.slow
@pytest.mark.sampled(4)
@pytest.mark.parametrize(("before", "after"), [(None, "job"), ("job", None), ("old", "job")])
@pytest.mark.parametrize("steps", [1, 3, 4])
def test_change_of_writer_id_repeats_no_micro_batch(job, before, after, steps):
    job.name(before)
    job.copy(1)
    job.push(2)
    job.start().run_steps(steps)
    job.name(after)
    job.copy(3)
    assert job.rows() == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("used_names", [[None], ["job", "renamed"]])
def test_unknown_or_outdated_name_is_refused_with_the_right_one(job, used_names, monkeypatch):
    monkeypatch.setattr("pyspark_jjq.write.writer.names_in_task", lambda *_: QueryInfo(name="job"))
    for number, name in enumerate(used_names):
        job.name(name)
        job.copy(number)
    job.name("job")
    job.lose_checkpoint()
    [advised] = re.findall(r"writerId to '(.*?)'", job.refusal())
    job.name(advised)
    job.lose_checkpoint()
    job.copy(9)
    assert job.rows() == [*range(len(used_names)), 9]


@pytest.mark.slow
@pytest.mark.parametrize("first_name", ["job", None])
def test_second_job_may_share_the_source_and_target_of_the_first(job, first_name):
    job.name(first_name)
    job.copy(1)
    first_query = job.start()
    job.name("other")
    job.lose_checkpoint()
    job.copy(2)
    first_query.finish()
    assert job.rows() == [1, 1, 2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("used_names", [[None, "job"], [None, "old", "job"]])
def test_former_writers_stay_unlisted_after_a_new_checkpoint(job, used_names):
    for number, name in enumerate(used_names):
        job.name(name)
        job.copy(number)
    job.lose_checkpoint()
    job.copy(9)
    assert [(entry["id"], entry["lag"]) for entry in job.store.stats()["jobs"]] == [("job", 0)]


@pytest.mark.slow
@pytest.mark.parametrize("advised_by", ["query", "rewind"])
def test_advice_to_empty_a_shared_target_starts_its_other_job_over_too(job, advised_by):
    job.source["where"] = "n < 10"
    job.copy(1, 2)
    second_job = Job(job.store, job.folder)
    second_job.name("second")
    second_job.source["where"] = "n >= 10"
    second_job.copy(10)
    restore_target(job)
    job.push(11)
    job.follow(job.refusal(), accepts=False)
    job.start().finish()

    message = second_job.refusal()
    if advised_by == "rewind":
        with pytest.raises(jjq.InvalidArgument) as raised:
            job.store.backend.writer_positions().rewind("second", job.versions[1])
        message = raised.value.message
        empty_target(job)
    second_job.follow(message, accepts=False)
    second_job.start().finish()
    job.lose_checkpoint()
    job.start().finish()
    assert job.rows() == [1, 2, 10, 11]


def test_writer_id_with_a_source_of_another_format_logs_no_warning(job, caplog):
    copy_from_kafka(job, 0)
    assert caplog.records == []


def test_routed_writes_in_foreach_batch_are_one_job_with_all_their_topics(job):
    job.name(None)
    query = job.start()
    query.log_offsets()
    for names in (["a", "b"], ["b", "c"]):
        append_in_foreach_batch(job, query, topic=None, rows={"topic": names, "value": names})
    assert len(job.store.writers()) == 1
    assert [entry["targets"] for entry in job.store.stats()["jobs"]] == [["a", "b", "c"]]


def test_append_in_foreach_batch_is_refused_on_the_first_run(job):
    query = job.start()
    query.log_offsets()
    with pytest.raises(jjq.InvalidArgument):
        append_in_foreach_batch(job, query)
    assert job.rows() == []


def test_appends_in_foreach_batch_are_all_written_and_record_their_offsets(job):
    job.name(None)
    job.push(1)
    query = job.start()
    query.log_offsets()
    append_in_foreach_batch(job, query)
    append_in_foreach_batch(job, query)
    assert job.rows() == [1, 1]
    [writer] = job.store.writers()
    assert [source.offsets for source in writer.query.sources] == [{0: 1}]


def test_each_run_logs_its_start_once(job, caplog):
    caplog.set_level(logging.INFO, "jjq.spark")
    job.copy(1, 2)
    job.lose_checkpoint()
    job.copy(3)
    starts = [record.args for record in caplog.records if record.funcName == "log_start"]
    assert [position for _, position, _ in starts] == ["t/0@0", "t/0@1", "t/0@2"]
    assert len({reason for _, _, reason in starts}) == 3
    assert {record.levelno for record in caplog.records} == {logging.INFO}


def test_query_whose_sink_records_no_offsets_is_warned_on_its_first_run(job, caplog):
    job.push(1)
    job.start(checkpointLocation="s3a://bucket/checkpoint").finish()
    assert [record.levelno for record in caplog.records if record.funcName == "warn_of_no_offsets"] == [logging.WARNING]


@pytest.mark.parametrize("resume_writer", ["job", None])
def test_sink_without_offsets_warns_in_a_run_of_one_micro_batch(job, resume_writer, caplog, monkeypatch):
    files = job.folder / "userFiles-1"
    files.mkdir()
    monkeypatch.setattr("pyspark.SparkFiles.getRootDirectory", lambda: str(files / uuid.uuid4().hex))
    job.source["resumeWriter"] = resume_writer
    job.start(is_legacy=True, checkpointLocation="s3a://bucket/checkpoint").run_steps()
    assert [record.args for record in caplog.records] == ([("job",)] if resume_writer else [])


def test_run_of_one_micro_batch_warns_that_the_previous_run_recorded_nothing(job, caplog):
    for number in (1, 2):
        job.push(number)
        query = job.start(is_legacy=True)
        query.run_steps(2)
        query.log_commit()
    assert [record.funcName for record in caplog.records] == ["warn_of_no_offsets"]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}], ids=["appended", "replaced"])
@pytest.mark.parametrize("undoes_update", [False, True])
def test_restore_of_a_deleted_key_is_refused_only_if_it_undoes_the_jobs_update(job, settings, undoes_update):
    schema = {"id": int, "n": int}
    source = job.store.create_topic("updates", schema=schema)
    job.store.create_topic("out", schema=schema, key="id", **settings)
    job.source["topic"] = "updates"
    for number in (1, 2):
        source.push({"id": 0, "n": number})
        job.start().finish()
    job.versions[1] = 1
    job.store.delete_rows("out", "id = 0")
    job.store.restore_topic("out", version=1 if undoes_update else 2)
    source.push({"id": 1, "n": 3})
    if undoes_update:
        job.follow(job.refusal(), accepts=False)
    job.start().finish()
    assert job.rows() == [2, 3]


@pytest.mark.slow
@pytest.mark.embedded
@either_advice
def test_advice_and_lookups_work_through_a_broker(job, accepts, monkeypatch, request):
    admin, _ = TokenFile(job.store.path / "tokens.json").create("admin", admin=("*",))
    monkeypatch.setenv("JJQ_TOKEN", admin)
    broker = request.getfixturevalue("broker")
    job.source["subscriber"] = "job"
    job.location = {"broker": broker["broker"]}
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    assert job.rows() == ([1, 3] if accepts else [1, 2, 3])
    empty_target(job)
    with jjq.connect(broker["broker"], token=broker["token"]) as remote:
        with pytest.raises(jjq.Forbidden):
            remote.backend.writer_positions().accept("job")
        with pytest.raises(jjq.Forbidden):
            remote.backend.writer_positions().rewind("job", 1)
        [removal] = remote.backend.writer_positions().removals("job")
        [owner] = remote.backend.writer_positions().owners(["job", "free"])
    assert (removal.topic, removal.operation) == ("out", "empty")
    assert (owner.writer, owner.subscribers, owner.sources[0].offsets) == ("job", ["job"], {0: 3})
