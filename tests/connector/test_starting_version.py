"""A stream that is not a change feed starts at a version, so that a job can resume after its target was recomputed."""

import pytest

import jjq
from tests.support import readers
from tests.support.checkpointed_queries import Query
from tests.support.skipping_streams import drain, push
from tests.support.skipping_streams import topic as topic


def latest_version(store):
    return store.topic("t").versions()[0].version


def read(store, version, **options):
    return drain(readers.stream(store, startingVersion=version, **options))[1]


@pytest.fixture(params=[False, True], ids=["adapter", "legacy"])
def start_job(request, store, tmp_path):
    """Starts a run of a query that copies `t` to `out`."""
    store.create_topic("out", schema={"id": int})
    return lambda **options: Query(store, tmp_path / "checkpoint", [options], is_legacy=request.param)


def copied_ids(store):
    return sorted(store.topic("out").read().read_all()["id"].to_pylist())


@pytest.mark.parametrize("skips", [False, True])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_stream_has_the_pushes_after_the_previous_version_and_no_commit_columns(store, topic, skips, is_recorded):
    version = latest_version(store)
    push(store, 3)
    if is_recorded:
        assert latest_version(store) == version + 1
    reader = readers.stream(store, startingVersion=version + 1, skipChangeCommits=skips)
    assert readers.drain(reader, reader.initialOffset())[1] == [[{"id": 3}]]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("is_latest", [False, True])
def test_stream_waits_for_the_next_version(store, topic, start_job, is_latest):
    options = {"startingVersion": "latest" if is_latest else latest_version(store) + 1}
    start_job(**options).finish()
    push(store, 3)
    start_job(**options).finish()
    assert copied_ids(store) == [3]


@pytest.mark.slow
@pytest.mark.parametrize("pushes_first", [False, True], ids=["correction", "append"])
@pytest.mark.parametrize("repeats", [False, True], ids=["once", "repeated"])
def test_skipping_stream_starts_in_a_replaced_topic(store, topic, start_job, pushes_first, repeats):
    options = {"startingVersion": latest_version(store) + 1, "skipChangeCommits": True, "subscriber": "job"}
    if pushes_first:
        push(store, 3)
    store.overwrite_topic("t", [{"id": 10}], "id = 1 OR id = 10")
    push(store, 4)
    store.delete_rows("t", "id = 2")
    push(store, 5)
    if repeats:
        start_job(**options).run_steps(2)
    start_job(**options).finish()
    assert copied_ids(store) == ([3, 4, 5] if pushes_first else [4, 5])


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("pushes_first", [False, True], ids=["correction", "append"])
def test_correction_stops_the_stream_until_it_is_skipped(store, topic, start_job, pushes_first):
    version = latest_version(store)
    if pushes_first:
        push(store, 3)
    store.delete_rows("t", "id = 1")
    push(store, 4)
    with pytest.raises(jjq.DataLoss):
        start_job(startingVersion=version + 1).finish()
    assert copied_ids(store) == []
    start_job(startingVersion=version + 1, skipChangeCommits=True).finish()
    assert copied_ids(store) == ([3, 4] if pushes_first else [4])


@pytest.mark.parametrize("skips", [False, True])
def test_stream_after_a_correction_has_none_of_its_rows(store, topic, skips):
    store.overwrite_topic("t", [{"id": 10}], "id = 1 OR id = 10")
    version = latest_version(store)
    push(store, 3)
    assert read(store, version + 1, skipChangeCommits=skips) == [3]


def test_skipping_stream_needs_no_replaced_topic_to_start_at_a_correction(store, topic):
    version = latest_version(store)
    store.overwrite_topic("t", [{"id": 10}])
    push(store, 3)
    store.erase_replaced("t")
    assert read(store, version + 1, skipChangeCommits=True) == [3]
    with pytest.raises(jjq.DataLoss):
        read(store, version + 1)
    with pytest.raises(jjq.DataLoss):
        read(store, version, skipChangeCommits=True)


@pytest.mark.parametrize("version", [0, 1])
def test_first_load_is_read_like_an_append(store, version):
    store.create_topic("t", schema={"id": int}, partitions=2)
    store.overwrite_topic("t", [{"id": 1}, {"id": 2}])
    assert read(store, version) == [1, 2]
    store.delete_rows("t", "id = 1")
    push(store, 3)
    assert read(store, version, skipChangeCommits=True) == [1, 2, 3]


def test_only_assigned_partitions_are_read(store, topic):
    version = latest_version(store)
    push(store, 3, 4)
    store.delete_rows("t", "id = 1")
    push(store, 5, 6)
    assert read(store, version + 1, skipChangeCommits=True, assign='{"t": [1]}') == [3, 5]


@pytest.mark.parametrize(
    ("latest_by_key", "expected"),
    [(False, [(1, 2, False), (1, 3, False), (2, None, True)]), (True, [(1, 3, False), (2, None, True)])],
)
def test_keyed_stream_has_the_changes_since_the_previous_version(store, latest_by_key, expected):
    keyed = store.create_topic("t", schema={"id": int, "n": int}, key="id")
    keyed.push_many([{"id": key, "n": 1} for key in (1, 2, 3)])
    version = latest_version(store)
    keyed.push_many([{"id": 1, "n": 2}, {"id": 1, "n": 3}])
    keyed.delete(2)
    reader = readers.stream(store, startingVersion=version + 1, latestByKey=latest_by_key, includeDeletes=latest_by_key)
    [rows] = readers.drain(reader, reader.initialOffset())[1]
    assert [tuple(row.values()) for row in rows] == expected


def test_changes_that_a_vacuum_has_erased_are_a_loss(store):
    keyed = store.create_topic("t", schema={"id": int}, key="id")
    keyed.push_many([{"id": 1}, {"id": 2}])
    version = latest_version(store)
    keyed.delete(2)
    store.vacuum("t", 0)
    with pytest.raises(jjq.DataLoss):
        read(store, version + 1, latestByKey=False)
    next_version = latest_version(store) + 1
    keyed.push({"id": 3})
    assert read(store, next_version, latestByKey=False) == [3]


def test_emptied_topic_is_a_loss_that_can_be_accepted(store, topic):
    version = latest_version(store)
    push(store, 3)
    topic.empty()
    push(store, 4)
    with pytest.raises(jjq.DataLoss):
        read(store, version + 1)
    assert read(store, version + 1, failOnDataLoss=False) == [4]


@pytest.mark.parametrize(
    "options",
    [{"startingVersion": 3}, {"startingOffsets": "earliest"}, {"subscribePattern": "t"}, {"endingVersion": 1}],
    ids=["future", "offsets", "pattern", "ending"],
)
def test_invalid_options_are_refused(store, topic, options):
    with pytest.raises(jjq.InvalidArgument):
        drain(readers.stream(store, **{"startingVersion": 1} | options))


@pytest.mark.parametrize("version", [1, "latest"])
def test_batch_read_needs_the_feed(store, topic, version):
    with pytest.raises(jjq.InvalidArgument):
        readers.batch(store, startingVersion=version)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("corrects", [False, True], ids=["appended", "corrected"])
def test_checkpoint_before_the_version_is_refused_until_the_option_is_removed(store, topic, start_job, corrects):
    start_job(skipChangeCommits=True).finish()
    copied = copied_ids(store)
    if corrects:
        store.delete_rows("t", "id = 1")
    push(store, 3)
    version = latest_version(store)
    push(store, 4)
    with pytest.raises(jjq.InvalidArgument) as raised:
        start_job(skipChangeCommits=True, startingVersion=version + 1).finish()
    assert raised.value.details["option"] == "startingVersion"
    assert copied_ids(store) == copied
    start_job(skipChangeCommits=True).finish()
    assert copied_ids(store) == [*copied, 3, 4]


@pytest.mark.slow
def test_job_keeps_its_option_across_later_corrections(store, topic, start_job):
    options = {"startingVersion": latest_version(store) + 1, "skipChangeCommits": True}
    for number in (3, 4, 5):
        push(store, number)
        store.delete_rows("t", f"id = {number}")
        start_job(**options).finish()
        store.erase_replaced("t")
    assert copied_ids(store) == [3, 4, 5]


def test_checkpoint_before_a_correction_is_refused_for_its_starting_version(store, topic, start_job):
    start_job().finish()
    copied = copied_ids(store)
    store.delete_rows("t", "id = 1")
    with pytest.raises(jjq.InvalidArgument) as raised:
        start_job(startingVersion=latest_version(store) + 1).finish()
    assert (raised.value.details["option"], copied_ids(store)) == ("startingVersion", copied)


def test_job_keeps_its_option_when_its_source_is_recreated(store, topic, start_job):
    for number in (3, 4):
        latest_version(store)
        push(store, number)
    first_version = latest_version(store)
    options = {"startingVersion": first_version, "failOnDataLoss": False}
    start_job(**options).finish()
    store.delete_topic("t")
    store.create_topic("t", schema={"id": int}, partitions=2)
    push(store, 5)
    start_job(**options).finish()
    later_ids = []
    while latest_version(store) <= first_version:
        later_ids.append(6 + len(later_ids))
        push(store, later_ids[-1])
    start_job(**options).finish()
    assert copied_ids(store) == [4, 5, *later_ids]
