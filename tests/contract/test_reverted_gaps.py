"""A revert keeps the gaps that a repair has left, and a correction or restore explains how to remove them."""

import os
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.support.stores import assert_intact


def create_with_gaps(connect, location, lost_numbers, **settings):
    """Create a topic with one file for each of the numbers 0 to 4 in its first partition, and lose some."""
    with jjq.open(location, maintenance=False) as store:
        topic = store.create_topic("t", schema={"n": int}, **settings)
        for number in range(5):
            with store.stage() as stage:
                stage.write("t", pa.table({"n": [number]}), partition=None if topic.key else 0)
                store.commit(stage.finish())
        _, segments = store.context.catalog.segments(topic.id, 0)
        for number in lost_numbers:
            segment = segments[number]
            if segment.key is None:
                os.remove(topic.directory(0) / f"{segment.uuid}.arrow")
            else:
                store.context.cold.objects().delete(segment.key)
    recovery.repair(location)
    return connect(maintenance=False)


def surviving_numbers(topic):
    return topic.read(on_data_loss="skip").read_all()["n"].to_pylist()


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("lost_numbers", [(1, 3), (1, 2, 4)])
def test_revert_keeps_the_gaps(connect, location, lost_numbers):
    with create_with_gaps(connect, location, lost_numbers, partitions=2) as store:
        store.topic("t").push({"n": 5}, partition=1)
        store.overwrite_topic("t", [{"n": -1}])
        topic = store.revert_topic("t")
        assert [bounds.end - bounds.start for bounds in topic.offsets()] == [5, 1]
        topic.push({"n": 6}, partition=0)
        assert store.maintain(grace_us=0).errors == []
        assert sorted(surviving_numbers(topic)) == [number for number in range(7) if number not in lost_numbers]
        with pytest.raises(jjq.DataLoss):
            topic.read().read_all()
    assert_intact(location)


@pytest.mark.slow
def test_reverted_table_still_reports_its_lost_keys(connect, location):
    with create_with_gaps(connect, location, [1], key="n") as store:
        store.swap_topic(store.draft_topic("t", mode="overwrite"))
        topic = store.revert_topic("t")
        assert surviving_numbers(topic) == [0, 2, 3, 4]
        with pytest.raises(jjq.DataLoss):
            topic.table()


@pytest.mark.slow
def test_reverted_base_still_reports_its_lost_keys(connect, location):
    with create_with_gaps(connect, location, [1], key="n") as store:
        store.alter_topic("t", history="1 ms")
        store.maintain()
        store.swap_topic(store.draft_topic("t", mode="overwrite"))
        topic = store.revert_topic("t")
        assert topic.table(on_data_loss="skip")["n"].to_pylist() == [0, 2, 3, 4]
        with pytest.raises(jjq.DataLoss):
            topic.table()


CORRECTIONS = {
    "delete": lambda store, _: store.delete_rows("t", "n > 0"),
    "overwrite": lambda store, _: store.overwrite_topic("t", [{"n": 9}], "n > 0"),
    "restore": lambda store, time: store.restore_topic("t", time),
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("key", [None, "n"])
@pytest.mark.parametrize("correction", CORRECTIONS)
def test_correction_across_a_gap_advises_a_copy_that_works(connect, location, correction, key):
    with create_with_gaps(connect, location, [1], key=key) as store:
        topic = store.topic("t")
        time = datetime.now(UTC)
        topic.push({"n": 1})
        with pytest.raises(jjq.DataLoss) as refused:
            CORRECTIONS[correction](store, time)
        assert "draft_topic" in refused.value.message
        assert refused.value.message_for("cli").count("--on-data-loss") == 1
        draft = store.draft_topic("t", mode="overwrite")
        draft.push_table(topic.read(on_data_loss="skip", latest_by_key=bool(key)).read_all())
        store.swap_topic(draft)
        assert store.delete_rows("t", "n > 0") == 4
