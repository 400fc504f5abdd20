"""A pipe applies records in the order in which they were sent, whichever partitions they are in."""

import random

import pytest

from jjq.engine import read
from jjq.engine.pipes import runner
from tests.pipes.decoding import encoded
from tests.support.pipes import TIME, column, progress, push, source_of


def versions(store):
    return dict(zip(column(store), column(store, "v"), strict=True))


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(runner, "_PIPE_BYTES", 4000)
    monkeypatch.setattr(runner, "_MIN_PARTITION_BYTES", 200)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("sequence_by", [None, "v"])
@pytest.mark.slow
def test_backlog_across_added_partitions_equals_a_model(store, sequence_by):
    source_of(store, partitions=2)
    chance, model = random.Random(1), {}
    for phase, partitions in enumerate((2, 3, 5)):
        source = store.alter_topic("orders", partitions=partitions)
        steps = {step: chance.randrange(100) for step in range(200 * phase, 200 * phase + 200)}
        values = {step: {"id": key, "v": step} if chance.random() < 0.8 else None for step, key in steps.items()}
        model |= {key: values[step] for step, key in steps.items()}
        for partition in range(partitions):
            own = [step for step, key in steps.items() if key % partitions == partition]
            keys, times = [b"%d" % steps[step] for step in own], [TIME + step for step in own]
            source.push_many([encoded(values[step]) for step in own], keys=keys, timestamps=times, partition=partition)
    store.create_pipe("orders", "table", key="id", sequence_by=sequence_by)
    assert progress(store)[:2] == ("running", 0)
    assert versions(store) == {key: row["v"] for key, row in model.items() if row}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("error_s", [-3600, -5, 5, 3600, 10**9])
@pytest.mark.slow
def test_a_wrong_clock_does_not_reorder_other_records(store, monkeypatch, error_s):
    monkeypatch.setattr(runner, "_PIPE_BYTES", 20_000)
    monkeypatch.setattr(runner, "_MIN_PARTITION_BYTES", 10_000)
    source, chance, model = source_of(store, partitions=3), random.Random(1), {}
    partitions = [[], [], []]
    for step in range(3000):
        key, time = chance.randrange(1000), TIME + step * 100_000
        model[key] = step
        chance.choice(partitions).append(({"id": key, "v": step}, time))
        if step % 50 == 25:
            chance.choice(partitions).extend([({"id": -1, "v": 0}, time + error_s * 10**6)] * chance.randint(1, 3))
    for partition, own in enumerate(partitions):
        source.push_many([encoded(row) for row, _ in own], timestamps=[time for _, time in own], partition=partition)
    store.create_pipe("orders", "table", key="id")
    assert (progress(store)[:2], versions(store)) == (("running", 0), model | {-1: 0})


def test_first_record_from_a_fast_clock_does_not_delay_the_next(store):
    source = source_of(store, partitions=2)
    for partition, key, v, time in [(0, 9, 0, 2_000_000), (0, 1, 1, 0), (1, 1, 2, 10_000)]:
        push(source, {"id": key, "v": v}, partition=partition, timestamp=TIME + time)
    store.create_pipe("orders", "table", key="id")
    assert (progress(store)[0], versions(store)) == ("running", {9: 0, 1: 2})


def test_stop_holds_back_the_later_records_of_every_partition(store):
    source = source_of(store, partitions=2)
    changes = [(1, {"id": 2, "v": 1}), (0, b"junk"), (0, {"id": 1, "v": 1}), (1, {"id": 1, "v": 2})]
    for step, (partition, value) in enumerate(changes):
        push(source, value, partition=partition, timestamp=TIME + step)
    store.create_pipe("orders", "table", key="id")
    assert (progress(store), versions(store)) == (("stopped", 3, 1, 0), {2: 1})
    store.resume_pipe("table", skip=True)
    assert (progress(store), versions(store)) == (("running", 0, 3, 1), {1: 2, 2: 1})


@pytest.mark.usefixtures("small_batches")
def test_skip_applies_to_a_record_that_waits_for_other_partitions(store):
    source = source_of(store, partitions=2)
    push(source, b"junk", timestamp=TIME + 1)
    store.create_pipe("orders", "table", key="id")
    assert progress(store)[0] == "stopped"
    source.push_many([encoded({"id": n}) for n in range(100)], timestamps=[TIME] * 100, partition=1)
    store.resume_pipe("table", skip=True)
    assert progress(store) == ("running", 0, 100, 1)


def test_one_broker_runs_all_partitions(store):
    source = source_of(store, partitions=2)
    push(source, {"id": 1, "v": 1}, partition=1, timestamp=TIME)
    push(source, {"id": 1, "v": 2}, partition=0, timestamp=TIME + 1)
    store.create_pipe("orders", "table", key="id")
    lags = []
    for share in (False, True):
        runner.PipeRunner(store.context, lambda _, own=share: own).catch_up()
        lags.append(store.pipe("table").lag)
    assert (lags, versions(store)) == ([2, 0], {1: 2})


def test_target_created_after_its_pipe_gives_it_a_key(store):
    source = source_of(store, partitions=2)
    store.create_pipe("orders", "table")
    store.create_topic("table", schema={"id": int, "v": int}, key="id")
    push(source, {"id": 1, "v": 1}, partition=1, timestamp=TIME)
    push(source, {"id": 1, "v": 2}, partition=0, timestamp=TIME + 1)
    assert (progress(store), versions(store)) == (("running", 0, 2, 0), {1: 2})
    assert (store.pipe("table").key, store.pipe("table").on_error) == (("id",), "stop")


def test_partition_that_the_runner_has_not_noticed_is_not_passed_over(store):
    source_of(store)
    store.create_pipe("orders", "table", key="id")
    running = runner.PipeRunner(store.context, lambda *_: True)
    running._refresh()
    source = store.alter_topic("orders", partitions=2)
    push(source, {"id": 1, "v": 1}, partition=1, timestamp=TIME)
    push(source, {"id": 1, "v": 2}, partition=0, timestamp=TIME + 1)
    running._run_round(list(running._active_pipes.values()), 0)
    assert (progress(store), versions(store)) == (("running", 0, 2, 0), {1: 2})


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("check", [1, 2])
def test_records_that_arrive_between_two_partitions_checks_keep_their_order(store, monkeypatch, check):
    source = source_of(store, partitions=2)
    push(source, {"id": 2, "v": 1}, timestamp=TIME)
    store.create_pipe("orders", "table", key="id")
    offsets, checks = read.PartitionRead.offsets.fget, []

    def late(part):
        if part.request.partition == 1 and part not in checks:
            checks.append(part)
            if len(checks) == check:
                push(source, {"id": 1, "v": 1}, partition=0, timestamp=TIME + 1)
                push(source, {"id": 1, "v": 2}, partition=1, timestamp=TIME + 2)
        return offsets(part)

    monkeypatch.setattr(read.PartitionRead, "offsets", property(late))
    store.run_pipes()
    assert (progress(store), versions(store)) == (("running", 0, 3, 0), {1: 2, 2: 1})


def test_record_from_the_future_is_applied_at_once(store):
    source = source_of(store, partitions=2)
    push(source, {"id": 1, "v": 1}, timestamp=3 * TIME)
    push(source, {"id": 2, "v": 1}, partition=1)
    store.create_pipe("orders", "table", key="id")
    running = runner.PipeRunner(store.context, lambda *_: True)
    running._refresh()
    running._run_round(list(running._active_pipes.values()), 0)
    assert versions(store) == {1: 1, 2: 1}


def test_busy_partition_gets_most_of_each_batch(store, monkeypatch):
    monkeypatch.setattr(runner, "_PIPE_BYTES", 100_000)
    monkeypatch.setattr(runner, "_MIN_PARTITION_BYTES", 1000)
    source, sizes, write = source_of(store, partitions=100), [], runner.PipeWorker.write
    source.push_many([encoded({"id": n}) for n in range(5000)], partition=7)
    store.create_pipe("orders", "table", key="id", partitions=1)
    monkeypatch.setattr(
        runner.PipeWorker, "write", lambda self, batch: [sizes.append(len(batch[0])), write(self, batch)]
    )
    assert progress(store) == ("running", 0, 5000, 0)
    assert len(sizes) <= 6, sizes


@pytest.mark.slow
@pytest.mark.parametrize("odd", [None, 0, 3 * TIME], ids=["none", "past", "future"])
def test_pipe_without_a_key_keeps_its_partitions_together(store, monkeypatch, odd):
    monkeypatch.setattr(runner, "_PIPE_BYTES", 10_000)
    monkeypatch.setattr(runner, "_MIN_PARTITION_BYTES", 2000)
    source, states, write = source_of(store, partitions=2), [], runner.PipeWorker.write
    seconds = [[n for n in range(1000) if n % 5], list(range(0, 1000, 5))]
    for partition, own in enumerate(seconds):
        times = [odd if odd is not None and n in (101, 300) else TIME + n * 10**6 for n in own]
        source.push_many([encoded({"id": n}) for n in own], timestamps=times, partition=partition)
    store.create_pipe("orders", "table")
    monkeypatch.setattr(runner.PipeWorker, "write", lambda *given: [write(*given), states.append(column(store))])
    assert (progress(store), column(store)) == (("running", 0, 1000, 0), seconds[0] + seconds[1])
    assert 3 < len(states) < 20
    assert max(max(ids) - len(ids) for ids in states) <= 5
