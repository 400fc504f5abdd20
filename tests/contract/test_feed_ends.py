"""The edges of a change feed and of a restore: ends between pushes, exact times, and a table's first load."""

import random

import numpy as np
import pyarrow as pa
import pytest

import jjq
from jjq.base.clock import from_us
from jjq.recovery import backup, restore_backup
from tests.readers.model import moment

ENDS = pytest.mark.parametrize("now", [lambda _: moment(), jjq.ReadPoint.of], ids=["time", "point"])
KEYS = pytest.mark.parametrize("key", ["id", None])


def create(store, **settings):
    return store.create_topic("t", **{"schema": {"id": int}, "key": "id", "sync": "none"} | settings)


def ids(reader):
    return sorted(reader.read_all()["id"].to_pylist())


def versions(topic, *positions, **options):
    rows = topic.change_feed(*positions, metadata=["_commit_version"], **options).read_all().to_pylist()
    return {row["id"]: row["_commit_version"] for row in rows}


@pytest.mark.slow
@ENDS
@KEYS
def test_job_continues_at_the_version_after_a_past_end(store, now, key, caplog):
    topic, chance, ends, version = create(store, key=key, partitions=3), random.Random(1), [], 0
    for first in range(0, 16, 4):
        for number in range(first, first + 4):
            topic.push({"id": number}, partition=None if key else chance.randrange(3))
        ends.append(now(topic))
    for run, end in enumerate(ends[:-1]):
        found = versions(topic, end=end, starting_version=version)
        assert found == dict.fromkeys(range(4 * run, 4 * run + 4), run + 1)
        version = run + 2
    assert ids(topic.change_feed(starting_version=version)) == ids(topic.change_feed(ends[-2])) == [12, 13, 14, 15]
    assert caplog.records == []
    time = from_us(topic.versions(1, up_to=1)[0].timestamp)
    assert ids(topic.read(version=1)) == [0, 1, 2, 3]
    assert ids(store.restore_topic("t", time).read(latest_by_key=bool(key))) == [0, 1, 2, 3]


@ENDS
def test_end_inside_a_recorded_version_is_refused_only_for_a_job_that_goes_by_versions(store, now, caplog):
    (topic := create(store)).push({"id": 1})
    end = now(topic)
    topic.push({"id": 2})
    topic.versions()
    with pytest.raises(jjq.InvalidArgument) as raised:
        versions(topic, end=end, starting_version=0)
    assert versions(topic, starting_version=0, ending_version=raised.value.details["version"]) == {1: 1, 2: 1}
    assert (ids(topic.change_feed(end=end, starting_version=0)), len(caplog.records)) == ([1], 0)
    assert (versions(topic, end=end), versions(topic, end), len(caplog.records)) == ({1: 1}, {2: 1}, 1)


@pytest.mark.sampled(fast=1)
@ENDS
@pytest.mark.parametrize("is_corrected", [False, True])
def test_end_inside_a_version_is_refused_in_a_trimmed_partition(store, now, is_corrected):
    (topic := create(store, key=None, partitions=2)).push({"id": 0}, partition=1)
    next_version = topic.versions()[0].version + 1
    topic.push({"id": 1}, partition=0)
    end = now(topic)
    topic.push({"id": 2}, partition=1)
    topic.versions()
    topic.trim({1: 1})
    if is_corrected:
        store.delete_rows("t", "id = 1")
    with pytest.raises(jjq.InvalidArgument) as raised:
        versions(topic, end=end, starting_version=next_version)
    last_version = raised.value.details["version"]
    assert versions(topic, starting_version=next_version, ending_version=last_version) == {1: 2, 2: 2}


def test_end_offset_inside_a_push_creates_no_version_there(store):
    (topic := create(store)).push_many([{"id": 1}, {"id": 2}])
    with pytest.raises(jjq.InvalidArgument):
        versions(topic, end=1, starting_version=0)
    for end in (2, "2999-01-01T00:00:00Z"):
        assert versions(topic, end=end, starting_version=0) == {1: 1, 2: 1}
        assert versions(topic, end=end, on_data_loss="skip") == {1: 1, 2: 1}


@pytest.mark.sampled(fast=1)
@KEYS
@pytest.mark.parametrize("is_listed", [False, True])
def test_restore_to_a_push_s_timestamp_asks_whether_to_keep_it(store, key, is_listed):
    topic = create(store, key=key)
    for number in (1, 2, 3):
        topic.push({"id": number})
    time = topic.read(metadata=["_timestamp"]).read_all()["_timestamp"][1].as_py()
    if is_listed:
        topic.versions()
    with pytest.raises(jjq.InvalidArgument) as raised:
        store.restore_topic("t", time)
    assert ids(topic.read(end=time)) == ids(topic.change_feed(end=time)) == [1]
    assert ids(topic.read(time)) == ids(topic.change_feed(time)) == [2, 3]
    with store.create_subscriber("t", "s", start=time) as subscriber:
        assert subscriber.peek().offset == 1
    store.delete_subscriber("s")
    for side, expected in (("after", [1, 2]), ("before", [1])):
        assert ids(store.restore_topic("t", raised.value.details[side]).read(latest_by_key=bool(key))) == expected
    with pytest.raises(jjq.InvalidArgument):
        store.restore_topic("t", time)


@pytest.mark.sampled(3, fast=1)
@KEYS
@pytest.mark.parametrize(("version", "expected"), [(1, [1]), (2, [1, 2]), (3, [2])])
def test_restore_to_a_version_s_time_gives_that_version(store, key, version, expected):
    (topic := create(store, key=key)).push({"id": 1})
    with store.stage() as stage:
        stage.write("t", pa.table({"id": [2]}))
        store.commit(stage.finish())
    store.delete_rows("t", "id = 1")
    (topic := store.topic("t")).push({"id": 3})
    time = from_us(topic.versions(1, up_to=version)[0].timestamp)
    assert ids(store.restore_topic("t", time).read(latest_by_key=bool(key))) == expected


@KEYS
def test_feed_from_before_the_first_load_has_all_rows(store, key):
    create(store)
    early = moment()
    store.delete_topic("t")
    point, time = jjq.ReadPoint.of(create(store, key=key)), moment()
    topic = store.overwrite_topic("t", [{"id": 1}, {"id": 2}])
    for start in ({"starting_version": 0}, {"starting_version": 1}, {"start": point}, {"start": time}):
        assert versions(topic, **start) == {1: 1, 2: 1}
    assert versions(topic, ending_version=0) == versions(topic, end=point) == {}
    if not key:
        with pytest.raises(jjq.DataLoss):  # another table had the name
            topic.change_feed(early)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("event", ["overwrite", "revert", "empty"])
def test_feed_from_version_zero_is_lost_once_removed_rows_are_erased(store, event):
    create(store, key=None)
    topic = store.overwrite_topic("t", [{"id": 1}])
    topic.empty() if event == "empty" else store.overwrite_topic("t", [{"id": 2}])
    topic = store.revert_topic("t") if event == "revert" else store.topic("t")
    store.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        topic.change_feed(starting_version=0)
    assert ids(topic.change_feed("earliest")) == {"overwrite": [2], "revert": [1], "empty": []}[event]


def test_versions_can_be_numpy_integers(store):
    (topic := create(store)).push({"id": 1})
    one = np.int64(topic.versions()[0].version)
    topic.push({"id": 2})
    assert ids(topic.change_feed(starting_version=one, ending_version=one)) == ids(topic.read(version=one)) == [1]
    assert topic.versions(up_to=one)[0].version == 1
    assert topic.table(version=one) == store.restore_topic("t", version=one).table()
    for refused in (True, np.float64(1), np.int64(-1)):
        with pytest.raises(jjq.InvalidArgument):
            topic.change_feed(starting_version=refused)


@pytest.mark.parametrize("is_written", [False, True])
def test_feed_cannot_continue_after_a_version_that_a_restored_backup_lacks(tmp_path, is_written):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        (topic := create(store)).push({"id": 1})
        topic.versions()
        backup(store, tmp_path / "backup")
        topic.push({"id": 2})
        assert versions(topic) == {1: 1, 2: 2}
    restore_backup(tmp_path / "backup", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as store:
        topic, added = store.topic("t"), [3] * is_written
        topic.push_many([{"id": number} for number in added])
        for lost in ({"starting_version": 3}, {"ending_version": 2}):
            with pytest.raises(jjq.DataLoss):
                topic.change_feed(**lost)
        for kept in (2, topic.versions()[0].version):
            assert ids(topic.change_feed(starting_version=kept)) == added
