"""Failures of appends to one partition."""

import errno
from functools import partial

import pytest

import jjq
from jjq.access.topic_state import partition_of
from jjq.directory.log.partition import PartitionLog
from jjq.directory.log.rounds import run
from jjq.format.codec import NO_PRODUCER
from jjq.format.requests import build_value_request
from jjq.postgres.appender import PostgresAppender

VALUES = [b"%d" % n for n in range(20)]


def indexes_in(*partitions: int) -> list[int]:
    """Indexes of the VALUES that go to these of three partitions when each value is its own key."""
    return [i for i, value in enumerate(VALUES) if partition_of(value, 3) in partitions]


def fail_partition(monkeypatch: pytest.MonkeyPatch, partition: int, *, after_writing: bool = False) -> None:
    append_local, append_shared = PartitionLog.append, PostgresAppender.append
    append_steps = PartitionLog.append_steps

    def write(number, request, append):
        if number != partition:
            return append()
        if after_writing:
            append()
            request.offset = -1  # its reply was lost
            request.error = jjq.StoreError("the writer was interrupted", outcome="unknown")
        else:
            request.error = jjq.StoreError("the disk is full", errno=errno.ENOSPC)
        raise request.error

    def local(log, request):
        write(log.partition, request, partial(append_local, log, request))

    def local_part(log, requests, *arguments):
        steps = append_steps(log, requests, *arguments)
        if log.partition == partition:
            write(log.partition, requests[0], partial(run, steps))
        yield from steps

    def local_value(log, version, value, partition_count, key, push_id=NO_PRODUCER, topic_name=None):
        local(log, request := build_value_request(version, value, partition_count, key, push_id, topic_name))
        return request.offset, request.timestamp

    def shared(appender, topic_id, requests, partition_count):
        """Gives each partition its own statement, as happens when the requests are of mixed sizes."""
        for pair in requests:
            write(*pair, partial(append_shared, appender, topic_id, [pair], partition_count))

    monkeypatch.setattr(PartitionLog, "append", local)
    monkeypatch.setattr(PartitionLog, "append_unsynced", lambda *_: False)
    monkeypatch.setattr(PartitionLog, "append_steps", local_part)
    monkeypatch.setattr(PartitionLog, "append_value", local_value)
    monkeypatch.setattr(PostgresAppender, "append", shared)


def stored(topic: jjq.Topic) -> list[bytes]:
    return sorted(topic.read().read_all()["value"].to_pylist(), key=int)
