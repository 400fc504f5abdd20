"""With resumeWriter, a query that loses its checkpoint writes each row once, or is refused."""

import itertools
import json
import shutil
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq.engine.write import query_writers
from jjq.recovery import repair
from jjq.server.auth.tokens import TokenFile
from tests.support import readers
from tests.support.checkpointed_queries import STEPS, Query
from tests.support.connector_broker import broker
from tests.support.costs import counting
from tests.support.writers import LATE_TASK, micro_batch, sink

__all__ = ["broker"]

RESUMING = {"startingOffsets": "earliest", "resumeWriter": "job"}


@pytest.fixture
def start(store, tmp_path_factory):
    """Return a function that starts the job, by default with a new checkpoint."""
    for name in ("t", "u"):
        store.create_topic(name, schema={"n": int}, partitions=2)

    def start(*sources, checkpoint=None, **options):
        checkpoint = checkpoint or tmp_path_factory.mktemp("checkpoint")
        sources = [RESUMING | given for given in sources or [{}]]
        sources = [{name: value for name, value in given.items() if value is not None} for given in sources]
        return Query(store, checkpoint, sources, **{"writerId": "job"} | options)

    return start


def push(store, *numbers, topic="t"):
    for number in numbers:
        store.topic(topic).push({"n": number}, partition=number % 2)


def written(store, topic="out"):
    return sorted(store.topic(topic).read().read_all()["n"].to_pylist())


@pytest.mark.sampled(3, fast=2)
@pytest.mark.parametrize("is_legacy", [False, True])
@pytest.mark.parametrize("keeps_checkpoint", [False, True])
@pytest.mark.parametrize("steps", range(1, len(STEPS) + 1))
def test_each_row_is_written_once_after_a_kill_at_any_step(store, start, steps, keeps_checkpoint, is_legacy):
    sources = [{"topic": "t"}, {"topic": "u"}]
    for first in (0, 4):  # the writer's first query, and then one that resumes it
        push(store, first, first + 1)
        killed = start(*sources, is_legacy=is_legacy)
        killed.run_steps(steps)
        push(store, first + 2)
        push(store, first + 3, topic="u")
        checkpoint = killed.checkpoint if keeps_checkpoint else None
        start(*sources, checkpoint=checkpoint, is_legacy=is_legacy).finish()
        assert written(store) == list(range(first + 4))


def test_start_at_latest_applies_only_to_the_first_run(store, start):
    push(store, 0)
    start({"startingOffsets": "latest"}).finish()
    push(store, 1)
    start({"startingOffsets": "latest"}).finish()
    assert written(store) == [1]


def test_repeat_keeps_its_start_after_the_option_is_removed(store, start):
    push(store, 0)
    start().finish()
    push(store, 1)
    killed = start()
    killed.log_offsets()
    start({"resumeWriter": None}, checkpoint=killed.checkpoint).finish()
    assert written(store) == [0, 1]


def test_new_topics_new_partitions_and_renames_are_read_as_from_a_checkpoint(store, start):
    push(store, 0)
    push(store, 1, topic="u")
    start({"subscribePattern": "[t-w]"}).finish()
    store.alter_topic("t", partitions=3).push({"n": 2}, partition=2)
    store.create_topic("v", schema={"n": int}).push({"n": 3})
    store.rename_topic("u", "w")
    store.rename_topic("out", "moved")
    start({"subscribePattern": "[t-w]"}, topic="moved").finish()
    assert written(store, "moved") == [0, 1, 2, 3]


def test_change_feed_resumes_with_the_rows_before_each_change(store, start):
    table = store.create_topic("table", schema={"id": int, "n": int}, key="id")
    for number in range(3):
        table.push({"id": 1, "n": number})
        start({"topic": "table", "readChangeFeed": True}).finish()
    changes = [(row["_change_type"], row["n"]) for row in store.topic("out").read().read_all().to_pylist()]
    updates = [("update_preimage", 0), ("update_postimage", 1), ("update_preimage", 1), ("update_postimage", 2)]
    assert changes == [("insert", 0), *updates]


@pytest.mark.slow
def test_backlog_in_event_time_order_resumes_at_its_time(store, start):
    rows = [{"n": day, "at": datetime(2026, 1, day, tzinfo=UTC)} for day in (3, 1, 4, 2)]
    store.create_topic("days", schema={"n": int, "at": datetime}).push_many(rows)
    ordered = {"topic": "days", "eventTimeOrder": "at", "maxOffsetsPerTrigger": 1}
    for _ in rows:
        killed = start(ordered)
        killed.run_steps(3)
        start(ordered, checkpoint=killed.checkpoint).run_steps()
    assert store.topic("out").read().read_all()["n"].to_pylist() == [1, 2, 3, 4]


def test_records_that_were_removed_meanwhile_are_a_loss(store, start):
    push(store, 0)
    start().finish()
    push(store, 1, 2)
    store.topic("t").empty()
    push(store, 3)
    with pytest.raises(jjq.DataLoss):
        start().finish()
    start({"failOnDataLoss": False}).finish()
    assert written(store) == [0, 3]


@pytest.mark.parametrize("winner", ["old", "new"])
def test_only_the_first_of_two_queries_commits(store, start, winner):
    push(store, 0)
    queries = {"old": start().finish(), "new": start()}
    push(store, 1)
    for query in queries.values():
        query.run_steps(2)
    queries.pop(winner).commit_rows()
    [loser] = queries.values()
    with pytest.raises(jjq.WriterConflict):
        loser.commit_rows()
    with pytest.raises(jjq.WriterConflict):
        start(checkpoint=loser.checkpoint).finish()
    push(store, 2)
    start().finish()
    assert written(store) == [0, 1, 2]


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize(
    ("sources", "options", "error"),
    [
        ([{}, {"topic": "u", "resumeWriter": None}], {}, jjq.InvalidArgument),
        ([{}, {"topic": "u"}], {}, jjq.InvalidArgument),
        ([{}, {}], {}, jjq.WriterConflict),
        ([{"resumeWriter": None}], {}, jjq.WriterConflict),
        ([{"resumeWriter": "jbo"}], {}, jjq.InvalidArgument),
        ([{}], {"writerId": None}, jjq.InvalidArgument),
        ([{}], {"topic": "u"}, jjq.WriterConflict),
        ([{}], {"topic": "missing"}, jjq.TopicNotFound),
    ],
)
def test_inexact_start_is_refused_and_changes_nothing(store, start, sources, options, error):
    push(store, 0)
    old = start().finish()
    push(store, 1)
    before = store.offsets()
    with pytest.raises(error):
        start(*sources, **options).finish()
    assert store.offsets() == before
    old.finish()
    assert written(store) == [0, 1]


def test_state_is_refused_in_the_new_query_and_in_the_old_one(store, start):
    push(store, 0)
    new = start()
    (new.checkpoint / "state").mkdir()
    with pytest.raises(jjq.InvalidArgument):
        new.finish()
    assert store.writers() == []

    old = start({"resumeWriter": None})
    (old.checkpoint / "state").mkdir()
    old.finish()
    with pytest.raises(jjq.InvalidArgument):
        start().finish()


@pytest.mark.embedded
def test_sink_in_another_store_is_refused_on_the_first_run(start, tmp_path):
    with pytest.raises(jjq.InvalidArgument):
        start(path=tmp_path / "other").finish()
    assert not (tmp_path / "other").exists()


def test_batch_read_refuses_the_option(store, start):
    with pytest.raises(jjq.InvalidArgument):
        readers.batch(store, resumeWriter="job")


@pytest.mark.parametrize("is_legacy", [False, True])
def test_writer_without_offsets_resumes_after_one_more_micro_batch(store, start, is_legacy):
    push(store, 0)
    old = start(checkpointLocation="s3a://bucket/checkpoint").finish()
    with pytest.raises(jjq.InvalidArgument):
        start(is_legacy=is_legacy).finish()
    push(store, 1)
    start(checkpoint=old.checkpoint, is_legacy=is_legacy).finish()
    push(store, 2)
    start(is_legacy=is_legacy).finish()
    assert written(store) == [0, 1, 2]


def test_two_reads_of_a_topic_at_different_offsets_continue_by_hand(store, start):
    push(store, 0, 2)
    start({"maxOffsetsPerTrigger": 1}, {}).run_steps()
    with pytest.raises(jjq.InvalidArgument):
        start({}, {}).finish()
    [writer] = store.writers()
    by_hand = [{"resumeWriter": None, "startingOffsets": offsets} for offsets in writer.query.source_offsets]
    start(*by_hand, writerId="job-2").finish()
    assert written(store) == [0, 0, 2, 2]


def test_sources_with_assigned_partitions_find_their_own_offsets(store, start):
    halves = [{"assign": json.dumps({"t": [partition]})} for partition in (0, 1)]
    push(store, 0, 1, 2)
    start(*halves).finish()
    push(store, 3, 4)
    start(*reversed(halves)).finish()
    assert written(store) == [0, 1, 2, 3, 4]


def test_query_without_a_writer_id_resumes_under_its_generated_name(store, start):
    push(store, 0)
    old = start({"resumeWriter": None}, writerId=None).finish()
    push(store, 1)
    start({"resumeWriter": f"spark:{old.id}"}, writerId=f"spark:{old.id}").finish()
    assert written(store) == [0, 1]


@pytest.mark.parametrize("log_entry", ['v1\n{}\n{"k":{"0":7}}', 'v2\n{}\n0:{"k":{"0":7}}'])
def test_offsets_of_another_format_are_stored_as_they_are(store, start, log_entry):
    query = start()
    (query.checkpoint / "offsets/0").write_text(log_entry)
    micro_batch(sink(store, checkpointLocation=query.checkpoint), [pa.record_batch({"n": [1]})], query=query.id)
    [writer] = store.writers()
    assert writer.query.source_offsets == ('{"k":{"0":7}}',)
    assert writer.query.sources == []


@pytest.mark.slow
def test_maintenance_keeps_the_pending_files_of_a_resumed_query_and_of_a_copy(store, start, tmp_path):
    store.create_topic("trial", schema={"n": int})
    old = start().finish()
    copy = shutil.copytree(old.checkpoint, tmp_path / "copy")
    push(store, 0)
    old.finish()
    push(store, 1)
    for query in (start(checkpoint=copy, topic="trial", task=LATE_TASK), start(task=LATE_TASK)):
        query.run_steps(2)
        store.maintain(grace_us=0)
        query.commit_rows()
    assert written(store) == [0, 1]
    assert written(store, "trial") == [0, 1]


@pytest.mark.slow
@pytest.mark.embedded
def test_rebuilt_catalog_has_the_offsets_of_the_query_that_won_a_race(store, start, monkeypatch):
    push(store, 0)
    start().finish()
    loser = start()
    loser.run_steps(2)
    push(store, 1)
    resolve = query_writers.resolve

    def overtaken(*arguments):
        resolved = resolve(*arguments)
        monkeypatch.setattr(query_writers, "resolve", resolve)
        start().finish()
        return resolved

    monkeypatch.setattr(query_writers, "resolve", overtaken)
    with pytest.raises(jjq.WriterConflict):
        loser.commit_rows()
    readers.close_stores()
    copy = shutil.copytree(store.path, store.path.with_name("copy"), ignore=shutil.ignore_patterns("catalog.db*"))
    repair(copy)
    with jjq.open(copy) as repaired:
        assert written(repaired) == [0, 1]
        push(repaired, 2)
        Query(repaired, copy.with_name("checkpoint"), [RESUMING], writerId="job").finish()
        assert written(repaired) == [0, 1, 2]


@pytest.mark.embedded
def test_token_resumes_only_a_writer_whose_sources_it_may_read(store, start, request):
    tokens = TokenFile(store.path / "tokens.json")
    own, _ = tokens.create("own", read=("t",))
    other, _ = tokens.create("other", read=("u",))
    address = request.getfixturevalue("broker")["broker"]
    start().finish()
    with jjq.connect(address, token=own) as remote:
        assert remote.backend.last_run("job") == store.backend.last_run("job")
    with jjq.connect(address, token=other) as remote, pytest.raises(jjq.Forbidden):
        remote.backend.last_run("job")


@pytest.mark.always_on("shared")
def test_description_and_dead_letter_option_cost_no_round_trip(store, start, backend, monkeypatch):
    if backend != "shared":
        pytest.skip("a directory has no round trips")
    numbers = itertools.count()

    def round_trips(query):
        costs = []
        for _ in range(3):
            push(store, 2 * next(numbers))
            query.run_steps(2)
            with counting() as cost:
                query.commit_rows()
            query.log_commit()
            costs.append(cost.round_trips)
        return min(costs)

    start().finish()
    described = round_trips(start(deadLetter="dead"))
    monkeypatch.setattr("pyspark_jjq.write.writer.with_output", lambda *_: None)
    assert round_trips(start({"resumeWriter": None}, writerId="plain")) == described
