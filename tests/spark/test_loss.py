"""Records that disappear before a running or stopped query reads them cause either a warning or an error, exactly once,
and the query ends.

Each cause and each policy runs once here. The other combinations differ only in the readers, so they are soak tests
here, and always run without Spark in tests/connector/test_loss.py.
"""

from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from pyspark.errors import StreamingQueryException
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming import StreamingQuery

import jjq
from tests.support import losses
from tests.support.adapter import needs_limits
from tests.support.losses import ASSIGNED, NAMED, PATTERN, SAYS, Query, TopicChange, fill, grow
from tests.support.stores import assert_intact

WAIT_TIMEOUT_S = 240  # for a query that must end
CHOICES = {"named": NAMED, "assigned": ASSIGNED, "pattern": PATTERN}
RUNNING = {"running": True, "stopped": False}
STRICT = {"strict": True, "lenient": False}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        fill(opened)
        yield opened
        assert_intact(opened)


class SparkQuery(Query):
    """Runs the query in Spark, with a checkpoint."""

    fails_with = StreamingQueryException

    def __init__(self, spark: SparkSession, store: jjq.Store, what: dict[str, str]) -> None:
        super().__init__(store, what)
        self.spark, self.checkpoint = spark, str(store.path.with_name("checkpoint"))

    def run(self, then: Callable[[], object] | None = None, **options: Any) -> None:
        pending = [then] if then else []

        def keep(batch: DataFrame, _: int) -> None:
            self.seen += [bytes(row.value).decode() for row in batch.orderBy("offset").collect()]
            while pending:
                pending.pop()()

        frame = self.spark.readStream.format("jjq").options(**self.options(options)).load(str(self.store.path))
        writing = frame.writeStream.foreachBatch(keep).option("checkpointLocation", self.checkpoint)
        query = writing.trigger(availableNow=True).start()
        try:
            assert query.awaitTermination(WAIT_TIMEOUT_S), "it is stuck"
        finally:
            query.stop()


def cases(always: set[tuple[Any, ...]], *each: dict[str, Any]) -> list[Any]:
    """All combinations of the named values. Those not in `always` are soak tests."""
    return [
        pytest.param(
            *(values[name] for values, name in zip(each, names, strict=True)),
            id="-".join(names),
            marks=() if names in always else pytest.mark.soak,
        )
        for names in product(*each)
    ]


CAUSES = {happens.__name__: happens for happens in SAYS}
WHILE_IT_RUNS = {("expire", "named", "strict"), ("recreate", "named", "lenient"), ("delete", "pattern", "lenient")}


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("happens", "what", "strict"), cases(WHILE_IT_RUNS, CAUSES, CHOICES, STRICT))
@needs_limits
def test_loss_while_a_query_runs(
    spark: SparkSession, store: jjq.Store, happens: TopicChange, what: dict[str, str], strict: bool
) -> None:
    losses.loss_while_it_runs(SparkQuery(spark, store, what), happens, strict)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("happens", "what"), cases({("empty", "assigned"), ("delete", "named")}, CAUSES, CHOICES))
@needs_limits
def test_loss_while_a_query_is_stopped(
    spark: SparkSession, store: jjq.Store, happens: TopicChange, what: dict[str, str]
) -> None:
    losses.loss_while_it_is_stopped(SparkQuery(spark, store, what), happens)


@pytest.mark.parametrize(("what", "running"), cases({("named", "running")}, CHOICES, RUNNING))
@needs_limits
def test_added_partitions_are_not_data_loss_and_are_read_if_selected(
    spark: SparkSession, store: jjq.Store, what: dict[str, str], running: bool
) -> None:
    losses.partitions_that_are_added(SparkQuery(spark, store, what), running)


@pytest.mark.parametrize(("running", "strict"), cases({("running", "lenient")}, RUNNING, STRICT))
@needs_limits
def test_assigned_partition_of_a_recreated_topic_is_read_only_if_it_exists(
    spark: SparkSession, store: jjq.Store, running: bool, strict: bool
) -> None:
    grow(store)
    query = SparkQuery(spark, store, {"assign": '{"t":[0,2]}'})
    losses.assigned_partition_missing_after_recreation(query, running, strict)


@pytest.mark.exhaustive
def test_lenient_query_reads_topics_that_are_deleted_and_created_under_its_pattern(
    spark: SparkSession, store: jjq.Store, tmp_path: Path
) -> None:
    seen: list[str] = []
    given = {"subscribePattern": "t.*", "startingOffsets": "earliest", "failOnDataLoss": "false"}
    frame = spark.readStream.format("jjq").options(**given).load(str(store.path))

    def keep(batch: DataFrame, _: int) -> None:
        seen.extend(bytes(row.value).decode() for row in batch.orderBy("topic", "partition", "offset").collect())

    def start() -> StreamingQuery:
        return frame.writeStream.foreachBatch(keep).option("checkpointLocation", str(tmp_path / "goes-on")).start()

    wanted = list("01234567")
    query = start()
    try:
        for turn in range(4):
            query.processAllAvailable()
            assert seen == wanted
            topic = store.create_topic(f"t{turn}", partitions=2)
            topic.push_many([b"%d first" % turn], partition=1)
            if turn % 2:
                store.delete_topic(f"t{turn - 1}")
                store.create_topic(f"t{turn - 1}", partitions=1 + turn % 3).push(b"%d again" % turn)
                wanted += [f"{turn} again"]
            if turn == 2:  # recreated while the query is stopped
                query.stop()
                store.delete_topic("t1")
                store.create_topic("t1").push(b"t1 again")
                wanted += ["t1 again"]
                query = start()
            wanted += [f"{turn} first"]
            topic = store.alter_topic(f"t{turn}", partitions=3)
            topic.push(b"%d added" % turn, partition=2)
            wanted += [f"{turn} added"]
            query.processAllAvailable()
            assert sorted(seen) == sorted(wanted)
            wanted = list(seen)
    finally:
        query.stop()
