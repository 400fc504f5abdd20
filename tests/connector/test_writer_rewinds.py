"""`jjq writer rewind` makes a job write exactly the rows that a restore has removed."""

import contextlib
import random

import pytest

import jjq
import jjq.recovery
from tests.support.resumed_jobs import (
    Case,
    create_keyed_target,
    delete_from_target,
    job,
    nothing,
    push_to_target,
    rebuild_catalog,
    restore_last_commit,
    restore_target,
    revert_target,
)

__all__ = ["job"]


def rewind(job, version):
    job.store.backend.writer_positions().rewind("job", version)
    job.lose_checkpoint()


@pytest.mark.parametrize("operation", [revert_target, restore_last_commit])
def test_rows_that_return_after_a_rewind_are_not_written_again(job, operation):
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    operation(job)
    job.follow(job.refusal(), accepts=False)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


def test_rewind_to_the_result_of_an_earlier_restore_writes_its_rows_again(job):
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    version = job.target.versions(1)[0].version
    push_to_target(job)
    job.store.restore_topic("out", version=version)
    rewind(job, version)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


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


def test_rewind_of_a_keyed_table_ignores_a_later_column(job):
    create_keyed_target(job)
    job.copy(1, 2)
    job.store.alter_topic("out", add_columns={"note": str})
    restore_target(job)
    rewind(job, job.versions[1])
    job.start().finish()
    assert job.rows() == [1, 2]


@pytest.mark.embedded
@pytest.mark.parametrize("before", [nothing, create_keyed_target])
def test_rewind_outlasts_a_rebuilt_catalog(job, before):
    Case([restore_target], [], before=before).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    rebuild_catalog(job)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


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
