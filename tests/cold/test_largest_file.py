"""Segments stay small enough to be uploaded, and a file that is too large holds up no other."""

import os

import pyarrow as pa
import pytest

import jjq
from jjq import config
from jjq.storage.bucket import object_store
from tests.support.cold import history, maintain, values
from tests.support.stores import roll

pytestmark = pytest.mark.slow
LIMIT = 600_000


@pytest.fixture
def small_limit(monkeypatch):
    """Scale the limits of objects and segments down together."""
    scale = LIMIT / object_store.MAX_OBJECT_BYTES["s3"]
    monkeypatch.setattr(config, "MAX_ROLL_BYTES", int(scale * (64 << 30)), raising=False)
    monkeypatch.setitem(object_store.MAX_OBJECT_BYTES, "s3", LIMIT)


@pytest.fixture(params=["directory", "shared"])
def any_store(request):
    return (
        request.getfixturevalue("store") if request.param == "directory" else request.getfixturevalue("shared").open()
    )


def test_largest_segment_leaves_room_for_its_last_batch():
    largest = jjq.TopicConfig(segment_bytes=1 << 40)
    assert largest.roll_bytes + largest.max_batch_bytes < min(object_store.MAX_OBJECT_BYTES.values())


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("write", ["push", "stage"])
def test_segments_fit_in_the_bucket_whatever_segment_bytes_is(any_store, write):
    topic = any_store.create_topic("t", segment_bytes=1 << 40, local_retention_bytes=0)
    pushed = [os.urandom(10_000) for _ in range(400)]
    if write == "push":
        for start in range(0, len(pushed), 5):
            topic.push_many(pushed[start : start + 5])
    else:
        with any_store.stage() as stage:
            stage.write("t", pa.table({"value": pushed}))
            staged_files = stage.finish()
        any_store.commit(staged_files)
    roll(any_store, "t")
    maintain(any_store)
    assert maintain(any_store).compacted == 0
    assert any_store.stats()["cold"]["backlog_bytes"] == 0
    assert (values(topic), topic.config.segment_bytes) == (pushed, 1 << 40)


@pytest.mark.usefixtures("small_limit")
def test_file_over_the_limit_stays_local_while_the_others_are_archived(store):
    history(store)
    photos, content = store.create_topic("photos", local_retention_bytes=0), os.urandom(LIMIT + 1)
    for source in (b"before", content, b"after"):
        photos.push_file(source)
    report = store.maintain(grace_us=0)
    assert (len(report.errors), report.archived, report.evicted) == (1, 5, 5)
    record = store.create_subscriber("photos", "s").poll()[1]
    with store.open_object(record) as file:
        assert file.read() == content
