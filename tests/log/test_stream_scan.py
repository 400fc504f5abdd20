"""A scan reads a long index in steps, and joins small messages."""

import errno
from unittest import mock

import pytest

import jjq
from jjq.format.stream import StreamReader
from jjq.system import files


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        yield store


def fill(store):
    topic = store.create_topic("t", sync="interval", sync_interval_ms=60_000)
    for number in range(0, 2100, 3):
        topic.push_many([b"%d" % each for each in range(number, number + 3)])
    (path,) = store.path.glob("topics/*/*/*.arrows")
    return topic, StreamReader(
        path.parent, path.stem, store.context.metadata(topic.id).physical_schema(topic.schema_version)
    )


@pytest.mark.slow
def test_small_messages_are_joined(store):
    topic, reader = fill(store)
    with reader:
        assert [(base, len(batch)) for base, batch in reader.scan(0, 2100)] == [(0, 384), (384, 1536), (1920, 180)]
    assert topic.read(100, 2000).read_all()["value"].to_pylist() == [b"%d" % each for each in range(100, 2000)]


def test_records_that_a_failed_sync_discarded_are_not_read(store):
    topic, reader = fill(store)
    with reader:
        failure = mock.patch.object(files, "datasync", side_effect=[OSError(errno.EIO, "failed"), *[None] * 9])
        with failure, pytest.raises(jjq.StoreError):
            store.alter_topic("t", sync="always")
        assert (topic.offsets()[0].end, list(reader.scan(0, 30))) == (0, [])
