"""Records that disappear before a running or stopped query reads them cause either a warning or an error, exactly once,
and the query ends. Each cause is combined with each topic selection, strict and lenient. The readers are called without
a JVM; tests/spark/test_loss.py runs some cases through Spark.
"""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq.errors import DataLoss, JjqError
from tests.support import losses
from tests.support.losses import ASSIGNED, NAMED, PATTERN, SAYS, Query, TopicChange, fill, grow
from tests.support.readers import ALL, close_stores, json_round_trip, rows, stream, values
from tests.support.stores import assert_intact

by_cause = pytest.mark.parametrize("happens", SAYS, ids=lambda happens: happens.__name__)
by_choice = pytest.mark.parametrize("what", [NAMED, ASSIGNED, PATTERN], ids=["named", "assigned", "pattern"])
by_state = pytest.mark.parametrize("running", [True, False], ids=["running", "stopped"])
by_strictness = pytest.mark.parametrize("strict", [True, False], ids=["strict", "lenient"])
MICRO_BATCHES = 20  # a query that needs more is stuck


class Failed(Exception):
    """A query failure, with the error class that Spark would show."""


class ReaderQuery(Query):
    """Each run has a new reader, as after a restart. Offsets are kept between runs, as in a checkpoint."""

    fails_with = Failed
    come_to: dict[str, Any] | None = None

    def run(self, then: Callable[[], object] | None = None, **options: Any) -> None:
        try:
            self._run([then] if then else [], self.options(options))
        except JjqError as error:
            raise Failed(f"{type(error).__name__}: {error}") from error

    def _run(self, pending: list[Callable[[], object]], options: dict[str, Any]) -> None:
        reader = stream(self.store, **options)
        reader.prepareForTriggerAvailableNow()
        if self.come_to is None:
            self.come_to = json_round_trip(reader.initialOffset())
        for _ in range(MICRO_BATCHES):
            end = json_round_trip(reader.latestOffset(self.come_to, reader.getDefaultReadLimit()))
            if end == self.come_to:
                return
            read = rows(reader, reader.partitions(self.come_to, end))
            self.seen += [row["value"].decode() for row in sorted(read, key=lambda row: row["offset"])]
            while pending:
                pending.pop()()
            self.come_to = end
            reader.commit(end)
        raise AssertionError("it is stuck")


@by_strictness
@by_choice
@by_cause
@pytest.mark.slow
def test_loss_while_a_query_runs(store: jjq.Store, happens: TopicChange, what: dict[str, str], strict: bool) -> None:
    fill(store)
    losses.loss_while_it_runs(ReaderQuery(store, what), happens, strict)
    assert_intact(store)


@by_choice
@by_cause
@pytest.mark.slow
def test_loss_while_a_query_is_stopped(store: jjq.Store, happens: TopicChange, what: dict[str, str]) -> None:
    fill(store)
    losses.loss_while_it_is_stopped(ReaderQuery(store, what), happens)
    assert_intact(store)


@by_state
@by_choice
@pytest.mark.slow
def test_added_partitions_are_not_data_loss_and_are_read_if_selected(
    store: jjq.Store, what: dict[str, str], running: bool
) -> None:
    fill(store)
    losses.partitions_that_are_added(ReaderQuery(store, what), running)
    assert_intact(store)


@by_strictness
@by_state
def test_assigned_partition_of_a_recreated_topic_is_read_only_if_it_exists(
    store: jjq.Store, running: bool, strict: bool
) -> None:
    fill(store)
    grow(store)
    losses.assigned_partition_missing_after_recreation(ReaderQuery(store, {"assign": '{"t":[0,2]}'}), running, strict)
    assert_intact(store)


@by_strictness
@pytest.mark.parametrize("planned", [True, False], ids=["in a micro-batch", "between two"])
@pytest.mark.embedded
def test_older_copy_of_the_store_is_data_loss(store: jjq.Store, tmp_path: Path, planned: bool, strict: bool) -> None:
    """The copy ends earlier and predates an added partition. Later records are read, including in that partition."""
    topic = store.create_topic("t", partitions=2)
    topic.push_many([b"0", b"1"], partition=0)
    copy = tmp_path / "copy"
    store.close()
    close_stores()
    shutil.copytree(store.path, copy)
    with jjq.open(store.path) as newer:
        grown = newer.alter_topic("t", partitions=3)
        for partition in range(3):
            grown.push_many([b"2", b"3", b"4"], partition=partition)
        before = stream(newer, startingOffsets="earliest")
        start = json_round_trip(before.initialOffset())
        end = json_round_trip(before.latestOffset(start, ALL))
    close_stores()
    shutil.rmtree(store.path)
    copy.rename(store.path)
    with jjq.open(store.path) as older:
        reader = stream(older, failOnDataLoss=strict)
        call = (lambda: reader.partitions(start, end)) if planned else (lambda: reader.latestOffset(end, ALL))
        if strict:
            with pytest.raises(DataLoss, match=r"older copy"):
                call()
            return
        if planned:
            assert values(reader, reader.partitions(start, end)) == [b"0", b"1"]
        further = json_round_trip(reader.latestOffset(end, ALL))
        assert values(reader, reader.partitions(end, further)) == []
        again = older.alter_topic("t", partitions=3)
        for partition in range(3):
            again.push(b"new in %d" % partition, partition=partition)
        last = json_round_trip(reader.latestOffset(further, ALL))
        assert sorted(values(reader, reader.partitions(further, last))) == [b"new in 0", b"new in 1", b"new in 2"]
