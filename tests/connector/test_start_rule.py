"""Every operation on a job's source, target and store, with a kept and a lost checkpoint.

The job copies 1 and 2 in separate micro-batches, something happens, and then 3 arrives. If the job is refused, the test runs
the commands in its error.
"""

import contextlib
import functools
import json
import logging
import random
import re
import shlex
import shutil
import uuid
from typing import NamedTuple

import pyarrow as pa
import pytest

import jjq
import jjq.recovery
from jjq.cli import main
from jjq.server.auth.tokens import TokenFile
from pyspark_jjq.write.writer import StreamWriter
from tests.support.checkpointed_queries import Query
from tests.support.cold import maintain
from tests.support.connector_broker import broker
from tests.support.readers import close_stores, location_option
from tests.support.writers import micro_batch, save, sink

__all__ = ["broker"]

SCHEMA = {"n": int}


class Job:
    """A query from `t` to `out`."""

    def __init__(self, store, folder):
        self.store = store
        self.folder = folder
        self.location = location_option(store)
        self.source = {"startingOffsets": "earliest", "resumeWriter": "job"}
        self.sink = {"topic": "out", "writerId": "job"}
        self.versions = {}  # of the target, by the last number in it
        self.lose_checkpoint()

    def lose_checkpoint(self):
        self.checkpoint = self.folder / uuid.uuid4().hex

    def name(self, writer):
        self.sink["writerId"] = writer
        self.source["resumeWriter"] = writer

    def start(self, **options):
        source = {name: value for name, value in self.source.items() if value is not None}
        return Query(self.store, self.checkpoint, [source], **self.sink | options)

    def push(self, number):
        self.store.topic(self.source.get("topic", "t")).push({"n": number})

    def copy(self, *numbers):
        for number in numbers:
            self.push(number)
            self.start().finish()
            self.versions[number] = self.target.versions(1)[0].version

    @property
    def target(self):
        return self.store.topic(self.sink["topic"])

    def rows(self):
        rows = self.target.table() if self.target.key else self.target.read().read_all()
        return sorted(rows["n"].to_pylist())

    def refusal(self):
        """Run the query, check that it is refused without any change, and return the error's message."""
        before = self.store.offsets()
        with pytest.raises(jjq.WriterConflict) as raised:
            self.start().finish()
        assert self.store.offsets() == before
        return raised.value.message

    def follow(self, message, *, accepts):
        """Run an error's command to continue, or else its other commands."""
        for command in re.findall(r"run `jjq (.*?)`", message):
            if command.startswith("writer accept") != accepts:
                continue
            arguments = shlex.split(command.replace("--version N", f"--version {self.versions.get(1)}"))
            if arguments[1] in ("empty", "reset"):
                arguments.append("--yes")
            [(kind, location)] = self.location.items()
            flag = "--broker" if kind == "broker" else "--store"
            assert main([*arguments, flag, str(location)]) == 0
        if not accepts:
            self.lose_checkpoint()

    def use_store(self, path):
        close_stores()
        self.store = jjq.open(path, maintenance=False)
        self.location = {"path": path}


@pytest.fixture
def job(store, tmp_path_factory):
    store.create_topic("t", schema=SCHEMA)
    job = Job(store, tmp_path_factory.mktemp("job"))
    yield job
    if job.store is not store:
        job.store.close()


def nothing(job):
    pass


def rename_source(job):
    job.store.rename_topic("t", "u")
    job.source["topic"] = "u"


def empty_source(job):
    job.store.topic("t").empty()


def add_source_partition(job):
    job.store.alter_topic("t", partitions=2)


def rename_target(job):
    job.store.rename_topic("out", "moved")
    job.sink["topic"] = "moved"


def push_to_target(job):
    job.target.push({"n": 9})


def empty_target(job):
    job.target.empty()


def overwrite_target(job):
    save(sink(job.store, topic="out"), pa.record_batch({"n": [9]}), overwrite=True)


def delete_from_target(job):
    job.store.delete_rows("out", "n = 1")


def restore_target(job):
    job.store.restore_topic("out", version=job.versions[1])


def replace_target(job):
    job.store.swap_topic(job.store.draft_topic("out", schema=SCHEMA))


def recreate_target(job):
    job.store.delete_topic("out")
    job.store.create_topic("out", schema=SCHEMA)


def revert_target(job):
    job.store.revert_topic("out", force=True)


def restore_last_commit(job):
    job.store.restore_topic("out", version=job.versions[2])


def create_keyed_target(job):
    job.store.create_topic("out", schema=SCHEMA, key="n")


def rewrite_target(job):
    save(sink(job.store, topic="out"), pa.record_batch({"n": [1]}), overwrite=True)


def back_up_store(job):
    jjq.recovery.backup(job.store, job.folder / "backup")


def restore_store(job):
    jjq.recovery.restore_backup(job.folder / "backup", job.folder / "restored")
    job.use_store(job.folder / "restored")


def rebuild_catalog(job):
    copy = shutil.copytree(job.store.path, job.folder / "copy", ignore=shutil.ignore_patterns("catalog.db*"))
    jjq.recovery.repair(copy)
    job.use_store(copy)


def restore_cold_store(job):
    job.store.set_cold_store(job.folder / "bucket")
    maintain(job.store)
    jjq.recovery.restore(job.folder / "bucket", job.folder / "restored")
    job.use_store(job.folder / "restored")


class Case(NamedTuple):
    operations: list
    rows: list  # in the end; after a refusal, if it is accepted
    warns: bool = False
    before: object = nothing  # the first micro-batch
    between: object = nothing  # the two micro-batches

    def __str__(self):
        steps = [self.before, self.between, *self.operations]
        return "-".join(step.__name__ for step in steps if step is not nothing)

    def run(self, job, keeps_checkpoint):
        self.before(job)
        job.copy(1)
        self.between(job)
        job.copy(2)
        for operation in self.operations:
            operation(job)
        job.push(3)
        if not keeps_checkpoint:
            job.lose_checkpoint()


CONTINUED = [
    Case([rename_source], [1, 2, 3]),
    Case([empty_source], [1, 2, 3]),
    Case([add_source_partition], [1, 2, 3]),
    Case([rename_target], [1, 2, 3]),
    Case([push_to_target], [1, 2, 3, 9]),
    Case([empty_target], [3], warns=True),
    Case([overwrite_target], [3, 9], warns=True),
    Case([overwrite_target], [3, 9], warns=True, before=create_keyed_target),
    Case([delete_from_target], [2, 3], warns=True),
    Case([push_to_target, restore_last_commit], [1, 2, 3]),
    Case([delete_from_target, restore_last_commit], [1, 2, 3]),
    Case([overwrite_target, revert_target], [1, 2, 3]),
    Case([replace_target, revert_target], [1, 2, 3]),
    Case([restore_target, revert_target], [1, 2, 3]),
]
REFUSED = [
    Case([restore_target], [1, 3]),
    Case([restore_target], [1, 3], before=create_keyed_target),
    Case([restore_target, rename_target], [1, 3]),
    Case([delete_from_target, restore_target], [1, 3]),
    Case([revert_target], [1, 3], between=rewrite_target),
    Case([replace_target], [3]),
    Case([recreate_target], [3]),
]
either_checkpoint = pytest.mark.parametrize("keeps_checkpoint", [True, False], ids=["kept", "lost"])
either_advice = pytest.mark.parametrize("accepts", [True, False], ids=["accepted", "rewritten"])


@either_checkpoint
@pytest.mark.parametrize("case", CONTINUED, ids=str)
@pytest.mark.sampled(28, fast=6)
def test_job_continues(job, case, keeps_checkpoint, caplog):
    case.run(job, keeps_checkpoint)
    caplog.clear()
    job.start().finish()
    assert job.rows() == case.rows
    assert ("jjq writer reset job" in caplog.text) == case.warns


@either_advice
@either_checkpoint
@pytest.mark.parametrize("case", REFUSED, ids=str)
@pytest.mark.sampled(28, fast=6)
def test_job_with_undone_commits_is_refused_until_its_advice_is_followed(job, case, keeps_checkpoint, accepts):
    case.run(job, keeps_checkpoint)
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    job.lose_checkpoint()
    job.copy(4)
    expected = case.rows if accepts else [1, 2, 3]
    assert job.rows() == [*expected, 4]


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


@pytest.mark.embedded
@either_checkpoint
@pytest.mark.parametrize("operations", [[rebuild_catalog], [back_up_store, restore_store]], ids=["repair", "backup"])
def test_job_continues_in_a_recovered_store_that_has_all_its_commits(job, operations, keeps_checkpoint):
    Case(operations, []).run(job, keeps_checkpoint)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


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


@pytest.mark.parametrize("operation", [restore_target, recreate_target])
def test_acceptance_does_not_cover_a_later_restore(job, operation):
    job.copy(1, 2)
    job.store.backend.writer_positions().accept("job")
    operation(job)
    job.push(3)
    job.refusal()


@either_advice
def test_advice_works_for_a_target_that_to_table_has_recreated(job, accepts, monkeypatch):
    Case([recreate_target], []).run(job, keeps_checkpoint=True)
    monkeypatch.setattr(StreamWriter, "__init__", functools.partialmethod(StreamWriter.__init__, is_first=True))
    job.follow(job.refusal(), accepts=accepts)
    job.start().finish()
    assert job.rows() == ([3] if accepts else [1, 2, 3])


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


@pytest.mark.embedded
def test_rewind_outlasts_a_rebuilt_catalog(job):
    Case([restore_target], []).run(job, keeps_checkpoint=True)
    rewind(job, job.versions[1])
    rebuild_catalog(job)
    job.start().finish()
    assert job.rows() == [1, 2, 3]


@pytest.mark.embedded
def test_reset_writer_continues_if_it_has_committed_since_the_store_was_restored(job):
    job.copy(1)
    back_up_store(job)
    restore_store(job)
    job.copy(2)
    job.store.reset_writer("job")
    job.copy(3)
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


@either_checkpoint
def test_restore_of_one_of_several_targets_is_refused(job, keeps_checkpoint):
    routes = job.store.create_topic("routes", schema={"topic": str, "value": str})
    job.source["topic"] = "routes"
    job.sink["topic"] = None
    for name in ("a", "a", "b"):
        routes.push({"topic": name, "value": "x"})
        job.start().finish()
    job.store.restore_topic("a", version=1)
    routes.push({"topic": "b", "value": "x"})
    if not keeps_checkpoint:
        job.lose_checkpoint()
    job.refusal()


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


@pytest.mark.parametrize("used_names", [[None], ["job", "renamed"]])
def test_unknown_or_outdated_name_is_refused_with_the_right_one(job, used_names):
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


def test_second_job_may_write_to_the_same_target(job):
    job.copy(1)
    job.name("other")
    job.lose_checkpoint()
    job.start().finish()
    assert job.rows() == [1, 1]


def append_in_foreach_batch(job, query):
    properties = {"sql.streaming.queryId": query.id, "streaming.sql.batchId": str(query.batch)}
    target = sink(job.store, topic="out", checkpointLocation=job.checkpoint)
    save(target, pa.record_batch({"n": [1]}), properties=properties)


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
    job.copy(1, 2)
    job.lose_checkpoint()
    job.copy(3)
    starts = [record.args for record in caplog.records if record.funcName == "log_start"]
    assert [position for _, position, _ in starts] == ["t/0@0", "t/0@1", "t/0@2"]
    assert len({reason for _, _, reason in starts}) == 3
    assert len(caplog.records) == 3


def test_query_whose_sink_records_no_offsets_is_warned_on_its_first_run(job, caplog):
    job.push(1)
    job.start(checkpointLocation="s3a://bucket/checkpoint").finish()
    assert [record.levelno for record in caplog.records if record.funcName == "warn_if_unrecorded"] == [logging.WARNING]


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


@pytest.mark.parametrize("target", ["out", "other"])
def test_subscriber_passes_to_a_redeployment_or_from_a_retired_job(job, target, caplog):
    job.source["subscriber"] = "job"
    job.copy(1)
    job.name("next")
    job.sink["topic"] = target
    job.lose_checkpoint()
    job.copy(2)
    assert subscriber_offset(job) == (2 if target == "out" else 1)
    job.follow(caplog.text, accepts=False)
    job.copy(3)
    assert subscriber_offset(job) == 3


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
