"""What the connector's readers do when records that they need are gone."""

import os
from pathlib import Path

import pytest

import jjq
from jjq.errors import DataLoss
from tests.support.readers import ALL, batch, close_stores, json_round_trip, number, stream, values


def lose_the_first(store: jjq.Store, kept: int) -> None:
    """Push ten records, remove them all, and push `kept` more starting at offset 10."""
    topic = store.create_topic("t")
    topic.push_many(number(10))
    topic.empty()
    topic.push_many(number(kept, 10))


def test_batch_fails_on_lost_records_and_names_them(store: jjq.Store) -> None:
    lose_the_first(store, 3)
    reader = batch(store, startingOffsets='{"t":{"0":4}}')
    with pytest.raises(DataLoss, match=r"10.*failOnDataLoss to false") as caught:
        reader.partitions()
    assert (caught.value.topic, caught.value.partition, caught.value.earliest) == ("t", 0, 10)


def test_lenient_batch_warns_once_and_continues(store: jjq.Store, caplog: pytest.LogCaptureFixture) -> None:
    lose_the_first(store, 3)
    reader = batch(store, startingOffsets='{"t":{"0":4}}', failOnDataLoss="false")
    assert values(reader, reader.partitions()) == number(3, 10)
    assert [record.name for record in caplog.records] == ["jjq.spark"]


def test_stream_fails_or_continues_on_lost_records(store: jjq.Store, caplog: pytest.LogCaptureFixture) -> None:
    topic = store.create_topic("t")
    topic.push_many(number(10))
    strict, lenient = (stream(store, startingOffsets="earliest", failOnDataLoss=flag) for flag in ("true", "false"))
    start = json_round_trip(strict.initialOffset())
    topic.empty()
    topic.push_many(number(3, 10))
    end = json_round_trip(strict.latestOffset(start, ALL))
    with pytest.raises(DataLoss, match="failOnDataLoss"):
        strict.partitions(start, end)
    assert not caplog.records
    end = json_round_trip(lenient.latestOffset(start, ALL))
    assert values(lenient, lenient.partitions(start, end)) == number(3, 10)
    assert values(lenient, lenient.partitions(start, end)) == number(3, 10)
    assert len(caplog.records) == 1
    assert lenient.latestOffset(end, ALL) == end


@pytest.mark.embedded
def test_records_removed_during_a_task_follow_the_data_loss_policy(store: jjq.Store) -> None:
    topic = store.create_topic("t", segment_rows=10)
    for i in range(3):
        topic.push_many(number(10, i * 10))
    strict, lenient = (batch(store, failOnDataLoss=flag) for flag in ("true", "false"))
    planned = strict.partitions()
    files = [Path(segment.path) for segment in topic.segments()]
    topic.empty()
    for file in files:  # they would otherwise stay for a grace period
        file.unlink()
    with pytest.raises(DataLoss):
        values(strict, planned)
    assert values(lenient, planned) == []


def test_a_recreated_topic_is_noticed_between_micro_batches(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(5))
    strict, lenient = (stream(store, startingOffsets="earliest", failOnDataLoss=flag) for flag in ("true", "false"))
    start = strict.initialOffset()
    end = json_round_trip(strict.latestOffset(start, ALL))
    store.delete_topic("t")
    store.create_topic("t").push_many(number(7, 100))
    with pytest.raises(DataLoss, match="recreated"):
        strict.latestOffset(end, ALL)
    further = json_round_trip(lenient.latestOffset(end, ALL))
    assert values(lenient, lenient.partitions(end, further)) == number(7, 100)
    assert lenient.latestOffset(further, ALL) == further


def test_micro_batch_of_a_deleted_topic_is_data_loss(store: jjq.Store) -> None:
    store.create_topic("t").push_many(number(5))
    strict, lenient = (stream(store, startingOffsets="earliest", failOnDataLoss=flag) for flag in ("true", "false"))
    start = strict.initialOffset()
    end = strict.latestOffset(start, ALL)
    store.delete_topic("t")
    for call in (lambda: strict.partitions(start, end), lambda: strict.latestOffset(end, ALL)):
        with pytest.raises(DataLoss, match=r"'t'.*deleted"):
            call()
    assert lenient.partitions(start, end) == []
    noted = json_round_trip(lenient.latestOffset(end, ALL))
    assert noted["topics"]["t"] == {**end["topics"]["t"], "gone": True}
    for reader in (strict, lenient):  # the loss is not reported again
        assert reader.latestOffset(noted, ALL) == noted
        assert reader.partitions(end, noted) == []
    store.create_topic("t").push_many(number(2))
    with pytest.raises(DataLoss, match="recreated"):
        strict.partitions(start, end)
    assert lenient.partitions(start, end) == []


def test_end_offset_that_moved_back_is_data_loss(store: jjq.Store) -> None:
    """This happens after a power cut, or after restoring an older copy of the store."""
    store.create_topic("t").push_many(number(5))
    strict, lenient = (stream(store, startingOffsets="earliest", failOnDataLoss=flag) for flag in ("true", "false"))
    beyond = json_round_trip(strict.initialOffset())
    beyond["topics"]["t"]["0"] = [9, 0]
    with pytest.raises(DataLoss, match=r"offset 9.*\b5\b"):
        strict.latestOffset(beyond, ALL)
    end = lenient.latestOffset(beyond, ALL)
    assert values(lenient, lenient.partitions(beyond, end)) == []
    store.topic("t").push(b"new")
    assert values(lenient, lenient.partitions(end, lenient.latestOffset(end, ALL))) == [b"new"]


@pytest.mark.embedded
def test_power_cut_is_data_loss_and_records_at_reused_offsets_are_read_once(
    store: jjq.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = store.create_topic("t", sync="none")
    for value in number(9):
        topic.push(value)
        if value == b"4":
            [file] = store.path.rglob("*.arrows")
            kept = file.stat().st_size
    before = stream(store, startingOffsets="earliest")
    start = json_round_trip(before.initialOffset())
    end = json_round_trip(before.latestOffset(start, ALL))
    store.close()
    os.truncate(file, kept)
    monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "another boot")
    close_stores()
    with jjq.open(store.path) as after:
        after.topic("t").push_many(number(7, 100))
        strict, lenient = (stream(after, failOnDataLoss=flag) for flag in ("true", "false"))
        for call in (lambda: strict.latestOffset(end, ALL), lambda: strict.partitions(start, end)):
            with pytest.raises(DataLoss, match="power cut"):
                call()
        assert values(lenient, lenient.partitions(start, end)) == number(5)
        further = json_round_trip(lenient.latestOffset(end, ALL))
        assert values(lenient, lenient.partitions(end, further)) == number(7, 100)
        assert lenient.latestOffset(further, ALL) == further
