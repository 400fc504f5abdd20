"""Maintenance keeps the files that a table shares with its replaced topics."""

import pyarrow as pa
import pytest

import jjq
from jjq.engine import erasure, inventory
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.maintenance.run import maintain as maintain_store
from tests.support.cold import maintain
from tests.support.kept_segments import ROWS, add_segment, contents, day
from tests.support.stored_files import KINDS, file_sizes, location, settings_for  # noqa: F401
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


@pytest.fixture
def store(location):  # noqa: F811
    with jjq.open(location, maintenance=False) as opened:
        yield opened


def segments_of_replaced_topics(store):
    rows = [row for row, _ in inventory.list_with_times(store.context, "t")]
    return [segment for row in rows for segment in store.context.catalog.segments(row.id, 0)[1]]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_only_the_current_topic_is_merged(store, kind):
    topic = store.create_topic("t", schema=day(0).schema, **settings_for(kind))
    for number in range(30):
        add_segment(store, day(number))
    table_bytes = topic.describe()["bytes"]
    for number in range(3):
        store.delete_rows("t", f"day = {number * 3} AND n = 7")
    replaced_ids = [segment.uuid for segment in segments_of_replaced_topics(store)]
    report = maintain(store)
    assert (report.compacted, report.compacted_into) == (30, 1)
    assert [segment.uuid for segment in segments_of_replaced_topics(store)] == replaced_ids
    tiers = 2 if kind == "archived" else 1
    assert sum(file_sizes(store)) < 2.1 * tiers * table_bytes  # the original files, and one merged copy
    assert len(contents(store)) == 30 * ROWS - 3
    assert store.revert_topic("t").count() == 30 * ROWS - 2
    assert_intact(store)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("restores", [False, True], ids=["delete", "restore"])
def test_a_correction_causes_no_merge_of_merged_files(store, kind, restores):
    store.create_topic("t", schema=day(0).schema, **settings_for(kind))
    for number in range(3 * 8 + 6):  # three merged files and six small ones, which are too few to merge
        add_segment(store, day(number))
        if number % 8 == 7:
            maintain(store)
    assert maintain(store).compacted == 0
    version = store.topic("t").versions()[0].version
    store.delete_rows("t", "day = 27 AND n = 7")
    if restores:
        store.restore_topic("t", version=version)
    assert len([segment for segment in store.topic("t").segments() if segment.rows]) == 9
    assert maintain(store).bytes_written == 0


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_replaced_topic_is_still_sealed(store, kind):
    topic = store.create_topic("t", schema=day(0).schema, **settings_for(kind))
    for number in range(9):
        add_segment(store, day(number))
    topic.push({"day": 9, "n": 0})
    store.delete_rows("t", "day = 0")
    maintain(store)
    assert [segment.kind for segment in segments_of_replaced_topics(store)] == ["arrow"] * 10


@pytest.mark.core
@pytest.mark.parametrize("kind", ["local"])
def test_a_replaced_topic_is_not_compressed(store, kind):
    store.create_topic("t", schema={"day": int}, compression=None, segment_bytes=200_000)
    for number in range(3):
        add_segment(store, pa.table({"day": [number] * 10_000}))
    store.alter_topic("t", compression="zstd")
    store.delete_rows("t", "day = 0")
    replaced_segments = segments_of_replaced_topics(store)
    assert maintain(store).compacted == 2
    assert segments_of_replaced_topics(store) == replaced_segments


LARGE_BYTES = 600_000  # of a day, which is enough to stay shared


def large_day(number):
    return pa.table({"day": [number] * 10, "n": range(10), "data": [bytes(LARGE_BYTES // 10)] * 10})


def load_large_days(store, kind, count):
    store.create_topic("t", schema=large_day(0).schema, history="30 days", **settings_for(kind))
    for number in range(count):
        add_segment(store, large_day(number))


def count_files(store):
    return len([segment for segment in store.topic("t").segments() if segment.rows])


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", KINDS)
def test_a_correction_adds_only_its_changed_segment_after_maintenance(store, kind):
    load_large_days(store, kind, 12)
    store.delete_rows("t", "day = 0 AND n = 7")
    assert maintain(store).bytes_written == 0
    tiers = 2 if kind == "archived" else 1
    assert sum(file_sizes(store)) < 13.5 * tiers * LARGE_BYTES
    assert len(contents(store)) == 12 * 10 - 1
    assert_intact(store)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", KINDS)
def test_segments_added_after_a_correction_are_merged(store, kind):
    load_large_days(store, kind, 4)
    store.delete_rows("t", "day = 0 AND n = 7")
    for number in range(4, 12):
        add_segment(store, large_day(number))
    report = maintain(store)
    assert (report.compacted, report.compacted_into) == (8, 1)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", KINDS)
def test_the_segments_of_a_whole_overwrite_are_merged(store, kind):
    load_large_days(store, kind, 1)
    store.overwrite_topic("t", large_day(1))
    for number in range(2, 9):
        add_segment(store, large_day(number))
    assert maintain(store).compacted == 8


@pytest.mark.parametrize("kind", KINDS)
def test_a_revert_stays_shared_with_its_original(store, kind):
    load_large_days(store, kind, 9)
    store.overwrite_topic("t", large_day(9))
    store.revert_topic("t")
    maintain(store)
    assert count_files(store) == 9


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", KINDS)
def test_merging_resumes_without_a_write_when_the_replaced_topic_is_gone(store, kind):
    load_large_days(store, kind, 9)
    store.delete_rows("t", "day = 0 AND n = 7")
    compacted_rows = {}

    def maintain_as_scheduled():
        with Maintenance(store.context) as maintenance:
            maintenance.run(compacted_rows=compacted_rows)
        assert maintenance.report.errors == []

    maintain_as_scheduled()
    assert count_files(store) == 9
    assert erasure.erase(store.context, "t")
    maintain_as_scheduled()
    assert count_files(store) == 1


@pytest.mark.parametrize("kind", KINDS)
def test_optimize_merges_shared_segments(store, kind):
    load_large_days(store, kind, 3)
    store.delete_rows("t", "day = 0 AND n = 7")
    maintain_store(store.context, optimized_id=store.topic("t").id)
    assert count_files(store) == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_frequent_corrections_leave_a_bounded_number_of_files(store, kind):
    load_large_days(store, kind, 0)
    file_counts = []
    for first in range(0, 80, 16):
        for number in range(first, first + 16):
            add_segment(store, large_day(number))
        store.delete_rows("t", f"day = {first} AND n = 7")
        maintain(store)
        file_counts.append(count_files(store))
    assert file_counts == [16, 32, 48, 64, 1]
    assert len(contents(store)) == 80 * 10 - 5
    assert_intact(store)
