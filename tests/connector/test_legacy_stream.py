"""Streams under the protocol of Spark 4.0 and 4.1, without a JVM."""

import json
from typing import Any

import pytest

import jjq
from pyspark_jjq import versions
from tests.support.adapter_requests import Adapter
from tests.support.readers import advance, batch, source, stream, values


def legacy(store: jjq.Store, **options: Any) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(versions, "ADMISSION_CONTROL", False)
        created = source(store, **options)
        return created.streamReader(created.schema())


def trigger(reader: Any, start: Any = None) -> tuple[Any, list[bytes]]:
    """Run one micro-batch. These versions ask for the initial offset only after the latest."""
    end = json.loads(json.dumps(reader.latestOffset()))
    if start is not None and end != start:
        reader.commit(start)
    return end, values(reader, reader.partitions(start or reader.initialOffset(), end))


@pytest.mark.parametrize(("starting", "first"), [("earliest", [b"a"]), ("latest", [])])
def test_resumes_across_restarts_and_spark_versions(store: jjq.Store, starting: str, first: list[bytes]) -> None:
    topic = store.create_topic("t")
    topic.push(b"a")
    reader = legacy(store, startingOffsets=starting)
    at, found = trigger(reader)
    assert found == first
    assert trigger(reader, at) == (at, [])
    for value, each in ((b"b", reader), (b"c", legacy(store, startingOffsets=starting))):
        topic.push(value)
        at, found = trigger(each, at)
        assert found == [value]
    topic.push(b"d")
    assert [row["value"] for row in advance(stream(store), at)[1]] == [b"d"]


@pytest.mark.parametrize("restart", [legacy, stream])
def test_a_repeated_first_micro_batch_keeps_its_start(store: jjq.Store, restart: Any) -> None:
    store.create_topic("t").push(b"a")
    end, _ = trigger(legacy(store, startingOffsets="earliest"))
    store.topic("t").push(b"b")
    reader = restart(store, startingOffsets="latest")
    assert values(reader, reader.partitions(reader.initialOffset(), end)) == [b"a"]
    if restart is legacy:
        assert trigger(reader, end)[1] == [b"b"]


def test_an_invalid_start_fails_only_a_new_query(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    at, _ = trigger(legacy(store))
    topic.push(b"a")
    with pytest.raises(jjq.OffsetOutOfRange):
        trigger(legacy(store, startingOffsets='{"t":{"0":9}}'))
    assert trigger(legacy(store, startingOffsets='{"t":{"0":9}}'), at)[1] == [b"a"]


@pytest.mark.parametrize(
    ("loss", "survivors"),
    [("emptied", []), ("deleted", []), ("recreated", [b"new"]), ("truncated", []), ("partition", [b"a"])],
)
def test_loss_while_stopped_is_reported(store: jjq.Store, loss: str, survivors: list[bytes]) -> None:
    topic = store.create_topic("t")
    at, _ = trigger(legacy(store))
    topic.push(b"a")
    if loss == "emptied":
        topic.empty()
    elif loss in ("truncated", "partition"):  # the checkpoint is ahead of a restored store
        at["topics"]["t"]["0" if loss == "truncated" else "1"] = [7, 0]
    else:
        store.delete_topic("t")
        if loss == "recreated":
            store.create_topic("t").push(b"new")
    with pytest.raises(jjq.DataLoss):
        trigger(legacy(store, subscribePattern="t"), at)
    assert trigger(legacy(store, subscribePattern="t", failOnDataLoss=False), at)[1] == survivors


def test_the_subscriber_follows_finished_micro_batches(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    reader, at = legacy(store, startingOffsets="earliest", subscriber="job"), None
    for done in range(3):
        topic.push(b"x")
        at, _ = trigger(reader, at)
        assert store.subscriber("job").positions() == {0: done}
    trigger(reader, at)
    assert store.subscriber("job").positions() == {0: 3}


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("maxOffsetsPerTrigger", 1),
        ("maxBytesPerTrigger", 1),
        ("endingOffsets", "latest"),
        ("endingTimestamp", "-1 hour"),
        ("endingOffsetsByTimestamp", '{"t":{"0":0}}'),
        ("pushDownPredicate", True),
    ],
)
def test_unsupported_options_are_refused_by_name(
    store: jjq.Store, monkeypatch: pytest.MonkeyPatch, option: str, value: Any
) -> None:
    store.create_topic("t")
    monkeypatch.setattr(versions, "FILTER_PUSHDOWN", False)
    with pytest.raises(jjq.InvalidArgument) as caught:
        (batch if option == "pushDownPredicate" else legacy)(store, **{option: value})
    assert caught.value.details["option"] == option
    assert "pyspark_jjq.register" in caught.value.message


def legacy_table(store: jjq.Store, **options: str) -> Any:
    adapter = Adapter(store)
    return adapter.call("stream", table=adapter.table("t"), options=options)[1]


def test_table_continues_a_checkpoint_with_a_limit_and_an_ending(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push(b"a")
    at, _ = trigger(legacy(store, startingOffsets="earliest"))
    topic.push_many([b"b", b"c", b"d", b"e"])
    reader = legacy_table(store, maxOffsetsPerTrigger="2", endingOffsets='{"t":{"0":4}}')
    reader.stop_at_current_ends()
    for expected in ([b"b", b"c"], [b"d"], []):
        at, found = advance(reader, at)
        assert [row["value"] for row in found] == expected


@pytest.mark.parametrize("create", [legacy, stream])
@pytest.mark.parametrize(("count", "options", "warns"), [(3, {}, 1), (0, {}, 0), (3, {"startingOffsets": "latest"}, 0)])
@pytest.mark.slow
def test_default_start_reports_the_skipped_records_once(
    store: jjq.Store, caplog: pytest.LogCaptureFixture, create: Any, count: int, options: Any, warns: int
) -> None:
    topic, at = store.create_topic("t", partitions=2), None
    topic.push_many([b"old"] * count)
    first = create(store, **options)
    for reader in (first, first, create(store, **options)):
        at, _ = trigger(reader, at) if create is legacy else advance(reader, at or reader.initialOffset())
        topic.push(b"new")
    assert [record.args[-1] for record in caplog.records if record.module == "skipped"] == [
        "3 existing records"
    ] * warns


@pytest.mark.parametrize("first", [[b"a"], []])
def test_only_the_first_micro_batch_with_rows_ignores_the_minimum(store: jjq.Store, first: list[bytes]) -> None:
    topic = store.create_topic("t")
    topic.push_many(first)
    reader = legacy(store, startingOffsets="earliest", minOffsetsPerTrigger=2, maxTriggerDelay="1h")
    at, found = trigger(reader)
    if not first:
        topic.push(b"a")
        at, found = trigger(reader, at)
    assert found == [b"a"]
    topic.push(b"b")
    assert trigger(reader, at) == (at, [])
    topic.push(b"c")
    assert trigger(reader, at)[1] == [b"b", b"c"]
