"""Commits what Spark's sink and a Delta export would, without running either."""

import contextlib
import json
import time
import uuid
from unittest import mock

from jjq.access.read_point import last_redacted
from jjq.api.jobs import ExportRun, report_export
from jjq.errors import TopicExists
from jjq.history.queries import QueryInfo, QueryRecord, WrittenTopic
from jjq.history.run_ids import RunId

READER_KINDS = ("query", "export", "pipe", "subscriber", "channel", "group")


def offsets_in(topic, *offsets, **selection):
    """Return the offsets of a source that has read each partition of a topic up to these."""
    partitions = {str(partition): [offset, 0] for partition, offset in enumerate(offsets)}
    return json.dumps({"v": 1, "topics": {topic.name: {"id": topic.id, **partitions}}, **selection})


def _written(store, name):
    with contextlib.suppress(TopicExists):
        store.create_topic(name)
    topic = store.topic(name)
    return WrittenTopic(topic.name, topic.id, topic.row.table_id)


def commit_query(
    store,
    writer,
    source_offsets,
    targets,
    *,
    batch=0,
    dead_letter=None,
    query_id=None,
    is_sink=True,
    checkpoint="here",
    **details,
):
    """Commit a micro-batch without rows. `details` are further fields of `QueryInfo`."""
    if dead_letter is not None:
        details["dead_letter"] = _written(store, dead_letter)
    written = tuple(_written(store, name) for name in targets)
    info = QueryInfo(source_offsets=tuple(source_offsets), targets=written, **details)
    run = RunId(uuid.uuid4().hex, is_micro_batch=True, query=QueryRecord(info, is_sink, checkpoint))
    if query_id is None:
        query_id, _, _ = writer.removeprefix("spark:").partition(":")
    store.commit([], writer, batch, query_id=query_id, run_id=str(run))


def record_export(store, name, location):
    """Record an export of a topic's current rows."""
    topic = store.topic(name)
    ends = [partition.end for partition in topic.offsets()]
    report_export(store.backend.jobs(), ExportRun(location, topic.id, ends, last_redacted(topic.row), 1))


def add_readers(store, topic):
    """Give an empty topic a reader of each kind, which is named after that kind."""
    commit_query(store, "query", [offsets_in(topic, 0)], ["out"])
    record_export(store, topic.name, "export")
    store.create_pipe(topic.name, "decoded", name="pipe")
    store.create_subscriber(topic.name, "subscriber").close()
    store.channel(topic.name, "channel", create=True).close()
    store.reset_group("group", "earliest", topic=topic.name, create=True)


@contextlib.contextmanager
def backdated(minutes=25):
    """Set this process's clock back, which is that of a directory store."""
    time_ns = time.time_ns
    with mock.patch("time.time_ns", side_effect=lambda: time_ns() - minutes * 60 * 10**9):
        yield
