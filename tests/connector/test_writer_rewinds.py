"""`jjq writer rewind` makes a job write exactly the rows that a restore has removed."""

import contextlib
import random

import pyarrow as pa
import pytest

import jjq
import jjq.recovery
from jjq.catalog.writers import REMEMBERED_BATCHES, remembered_batches
from jjq.history.queries import QueryInfo
from tests.support.resumed_jobs import (
    SCHEMA,
    Case,
    create_keyed_target,
    delete_from_target,
    empty_source,
    job,
    nothing,
    push_to_target,
    rebuild_catalog,
    restore_last_commit,
    restore_target,
    revert_target,
)
from tests.support.tables import eager_snapshots, pass_history
from tests.support.writers import micro_batch, sink

__all__ = ["eager_snapshots", "job"]


def rewind(job, version):
    job.store.backend.writer_positions().rewind("job", version)
    job.lose_checkpoint()


@pytest.mark.slow
@pytest.mark.parametrize("operation", [revert_target, restore_last_commit])
def test_rows_that_return_after_a_rewind_are_not_written_again(job, operation):
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    operation(job)
    job.follow(job.refusal(), accepts=False)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.mark.slow
def test_rewind_to_the_result_of_an_earlier_restore_writes_its_rows_again(job):
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    version = job.target.versions(1)[0].version
    push_to_target(job)
    job.store.restore_topic("out", version=version)
    rewind(job, version)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_random_restores_and_rewinds_leave_each_row_once(job, seed):
    choices = random.Random(seed)
    job.start().finish()
    job.copy(0, 1)
    for number in range(2, 6):
        for _ in range(choices.randrange(1, 4)):
            readable_versions = [state.version for state in job.target.versions() if state.readable]
            version = choices.choice(readable_versions)
            job.store.restore_topic("out", version=version)
            if choices.random() < 0.5:
                with contextlib.suppress(jjq.InvalidArgument):  # the restore may have been harmless
                    rewind(job, version)
        job.push(number)
        try:
            job.start().finish()
        except jjq.WriterConflict:
            rewind(job, version)
            job.start().finish()
        assert job.rows() == list(range(number + 1))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}], ids=["appended", "replaced"])
def test_rewind_of_a_keyed_table_refuses_versions_with_other_rows(job, settings):
    schema = {"id": int, "n": int}
    source = job.store.create_topic("updates", schema=schema)
    job.store.create_topic("out", schema=schema, key="id", **settings)
    job.source["topic"] = "updates"
    for number in (1, 2, 3):
        source.push({"id": 0, "n": number})
        job.start().finish()
    job.store.restore_topic("out", version=2)
    for wrong_version in (3, 1):
        with pytest.raises(jjq.InvalidArgument):
            rewind(job, wrong_version)
    rewind(job, 2)
    job.start().finish()
    assert job.rows() == [3]


@pytest.mark.slow
def test_rewind_tells_apart_versions_with_equally_many_rows(job):
    job.copy(1)
    delete_from_target(job)
    job.copy(2)
    restore_target(job)
    with pytest.raises(jjq.InvalidArgument):
        rewind(job, job.versions[2])
    rewind(job, job.versions[1])
    job.start().finish()
    assert job.rows() == [1, 2]


@pytest.mark.slow
def test_rewind_of_a_keyed_table_ignores_a_later_column(job):
    create_keyed_target(job)
    job.copy(1, 2)
    job.store.alter_topic("out", add_columns={"note": str})
    restore_target(job)
    rewind(job, job.versions[1])
    job.start().finish()
    assert job.rows() == [1, 2]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("before", [nothing, create_keyed_target])
def test_rewind_outlasts_a_rebuilt_catalog(job, before):
    Case([restore_target], [], before=before).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    rebuild_catalog(job)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.fixture
def short_memory(monkeypatch):
    for module in ("catalog.writers", "engine.resuming.rewinds", "engine.write.query_writers"):
        monkeypatch.setattr(f"jjq.{module}.REMEMBERED_BATCHES", 2)


@pytest.mark.slow
@pytest.mark.parametrize("before", [nothing, create_keyed_target])
def test_rewind_reaches_beyond_the_batches_that_other_writers_remember(job, short_memory, before):
    before(job)
    job.copy(*range(1, 8))
    restore_target(job)
    job.push(8)
    message = job.refusal()
    assert "jjq writer rewind" in message
    job.follow(message, accepts=False)
    job.start().finish()
    assert job.rows() == list(range(1, 9))


@pytest.mark.slow
def test_old_batches_without_a_version_are_forgotten(job, short_memory):
    job.source["where"] = "n < 2"
    job.copy(*range(1, 12))
    assert [batch.batch for batch in remembered_batches(job.store.context.catalog.driver, "job")] == [0, 8, 9, 10]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_rewind_reaches_a_correction_whose_neighbours_have_left_the_list(job):
    job.copy(1, 2)
    job.target.push({"n": -1})
    job.store.delete_rows("out", "n = -1")
    [correction] = job.target.versions(1)
    job.store.topic("t").push_many([{"n": number} for number in range(3, 1400)])
    job.source["maxOffsetsPerTrigger"] = 1
    job.start().finish()
    batches = remembered_batches(job.store.context.catalog.driver, "job")
    assert len(batches) < 1000 + 3 * REMEMBERED_BATCHES
    job.store.restore_topic("out", version=correction.version)
    rewind(job, correction.version)
    job.source["maxOffsetsPerTrigger"] = None
    job.start().finish()
    assert job.rows() == list(range(1, 1400))


@pytest.mark.slow
@pytest.mark.parametrize("is_legacy", [False, True])
def test_rewind_before_the_first_commit_returns_to_the_jobs_first_start(job, is_legacy):
    job.store.create_topic("out", schema=SCHEMA).push({"n": 9})
    job.push(0)
    job.push(1)
    job.source["startingOffsets"] = '{"t": {"0": 1}}'
    job.start(is_legacy=is_legacy).finish()
    job.store.restore_topic("out", version=1)
    job.source["startingOffsets"] = "latest"
    job.push(2)
    job.follow(job.refusal(), accepts=False)
    job.start(is_legacy=is_legacy).finish()
    assert job.rows() == [1, 2, 9]


@pytest.mark.slow
def test_rewind_is_not_advised_if_an_older_release_has_forgotten_the_batch(job):
    job.copy(1, 2, 3)
    job.store.context.catalog.driver.run("trim_writer_batches", durable=False, writer_id="job", up_to=0)
    restore_target(job)
    job.push(4)
    job.follow(job.refusal(), accepts=False)
    job.start().finish()
    assert job.rows() == [1, 2, 3, 4]


def test_rewind_takes_the_name_of_the_query(job, monkeypatch):
    monkeypatch.setattr("pyspark_jjq.write.writer.names_in_task", lambda *_: QueryInfo(name="late flights"))
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    job.follow("run `jjq writer rewind 'late flights' --version N`", accepts=False)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


def test_rewind_of_a_query_with_state_is_refused_and_leaves_its_checkpoint_usable(job):
    job.source["resumeWriter"] = None
    (job.checkpoint / "state").mkdir(parents=True)
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    with pytest.raises(jjq.InvalidArgument):
        rewind(job, job.versions[1])
    job.start().finish()
    assert job.rows() == [1, 3]


def restore_first_of_two_batches(job, source_offsets):
    """Commit micro-batches that end at these offsets of another format, and undo the second."""
    query = job.start()
    for batch, offsets in enumerate(source_offsets):
        (job.checkpoint / f"offsets/{batch}").write_text("v1\n{}\n" + offsets)
        target = sink(job.store, checkpointLocation=job.checkpoint, **job.sink)
        micro_batch(target, [pa.record_batch({"n": [batch]})], batch, query=query.id)
    job.store.restore_topic("out", version=1)


def test_rewind_of_a_query_that_reads_files_is_refused_without_a_change(job):
    restore_first_of_two_batches(job, ['{"logOffset":0}', '{"logOffset":1}'])
    writers = job.store.writers()
    with pytest.raises(jjq.InvalidArgument):
        rewind(job, 1)
    assert job.store.writers() == writers


def test_rewind_of_a_query_that_reads_kafka_gives_its_earlier_offsets(job):
    restore_first_of_two_batches(job, ['{"k":{"0":1}}', '{"k":{"0":2}}'])
    rewind(job, 1)
    [writer] = job.store.writers()
    assert writer.query.source_offsets == ('{"k":{"0":1}}',)


def test_rewind_needs_the_restored_version_and_fences_the_old_checkpoint(job):
    job.copy(1, 2)
    positions = job.store.backend.writer_positions()
    with pytest.raises(jjq.InvalidArgument):
        positions.rewind("job", job.versions[1])
    restore_target(job)
    with pytest.raises(jjq.InvalidArgument):
        positions.rewind("job", job.versions[2])
    positions.rewind("job", job.versions[1])
    job.push(3)
    job.refusal()


def trim_source(job):
    job.store.topic("t").trim({0: 2})


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("before", [nothing, create_keyed_target])
@pytest.mark.parametrize("removal", [trim_source, empty_source])
def test_rewind_to_deleted_source_records_is_not_advised(job, before, removal):
    Case([restore_target, removal], [], before=before).run(job, keeps_checkpoint=True)
    message = job.refusal()
    assert "jjq writer rewind" not in message
    assert "jjq topic empty" not in message

    assert "jjq topic restore" in message
    restore_last_commit(job)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("before", [nothing, create_keyed_target])
def test_rewind_needs_no_source_records_before_its_version(job, before):
    Case([restore_target], [], before=before).run(job, keeps_checkpoint=True)
    job.store.topic("t").trim({0: 1})
    job.follow(job.refusal(), accepts=False)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.embedded
def test_rewind_to_the_start_reads_the_sources_base_snapshot(job, eager_snapshots):
    job.store.delete_topic("t")
    job.store.create_topic("t", schema=SCHEMA, key="n", history="1 day")
    create_keyed_target(job)
    push_to_target(job)
    job.copy(1, 2)
    pass_history(job.store)
    job.store.restore_topic("out", version=1)
    rewind(job, 1)
    job.start().finish()
    assert job.rows() == [1, 2, 9]


@pytest.mark.slow
def test_query_that_skips_losses_can_rewind_to_deleted_records(job):
    job.source |= {"failOnDataLoss": "false", "subscriber": "progress"}
    Case([restore_target, trim_source], []).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    job.start().finish()
    assert job.rows() == [1, 3]


@pytest.mark.slow
def test_rewind_reads_a_corrected_source_that_is_still_retained(job):
    job.source["skipChangeCommits"] = "true"
    job.copy(1, 2)
    job.store.delete_rows("t", "n = 1")
    restore_target(job)
    rewind(job, job.versions[1])
    job.start().finish()
    assert job.rows() == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("is_retained", [True, False])
def test_rewind_of_a_feed_is_advised_only_if_it_can_repeat_a_correction(job, is_retained):
    job.source["readChangeFeed"] = "true"
    job.copy(1)
    job.store.delete_rows("t", "n = 1")
    job.copy(2)
    restore_target(job)
    if not is_retained:
        job.store.erase_replaced("t")
    job.push(3)
    message = job.refusal()
    assert ("jjq writer rewind" in message) == is_retained
    if is_retained:
        job.follow(message, accepts=False)
    else:
        restore_last_commit(job)
    job.start().finish()
    assert job.rows() == [1, 1, 2, 3]  # the insert and the delete of 1


@pytest.mark.slow
def test_rewind_moves_the_jobs_subscriber_back(job, caplog):
    job.source["subscriber"] = "job"
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    assert job.store.subscriber("job").positions() == {0: 1}
    job.start().finish()
    assert job.rows() == [1, 2, 3]
    assert job.store.subscriber("job").positions() == {0: 3}
    assert not caplog.records
