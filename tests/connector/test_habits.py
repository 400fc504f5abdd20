"""Habits from other sources: a progress report as offsets, a URL as the path, and None as an option's value."""

import json
import shutil
import threading
from unittest import mock

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq import InvalidArgument, OffsetOutOfRange
from jjq.engine.maintenance import scheduler
from pyspark_jjq import DefaultSource
from pyspark_jjq.adapter import requests
from pyspark_jjq.options.parse import parse_sink, parse_source
from pyspark_jjq.stores import open_store
from tests.support.adapter_requests import Frame
from tests.support.readers import close_stores
from tests.support.writers import run_task, sink


def initial_offset(store, **options):
    frame = Frame(store, topic="t", **options)
    return DefaultSource(frame.options).streamReader(frame.schema).initialOffset()


@pytest.mark.parametrize("text", [json.dumps, str])
def test_a_streams_offsets_bound_a_read_of_the_same_topic(store, text):
    topic = store.create_topic("t", schema={"n": int}, partitions=2)
    topic.push({"n": 1})
    reported = initial_offset(store, startingOffsets="latest")
    topic.push({"n": 2})
    assert Frame(store, topic="t", startingOffsets=text(reported)).rows() == [{"n": 2}]
    assert Frame(store, topic="t", endingOffsets=text(reported)).rows() == [{"n": 1}]
    assert initial_offset(store, startingOffsets=text(reported)) == reported
    in_backlog = reported | {"v": 2, "backlog": {"column": "n", "time": 1, "until": reported["topics"]}}
    with pytest.raises(InvalidArgument):
        Frame(store, topic="t", startingOffsets=text(in_backlog))
    store.overwrite_topic("t", pa.table({"n": [3, 4], "_partition": [0, 1]}))
    with pytest.raises(OffsetOutOfRange):
        Frame(store, topic="t", startingOffsets=text(reported)).rows()


@pytest.mark.parametrize("parse", [parse_source, parse_sink])
@pytest.mark.parametrize(
    ("option", "url"), [("broker", "jjq://a:1,b:2"), ("broker", "jjq+tls://a:1"), ("url", "postgresql://me@a/db")]
)
def test_the_path_may_be_a_url(parse, option, url):
    as_path, named = (parse({name: url, "topic": "t"}).path for name in ("path", option))
    assert (type(as_path), as_path, vars(as_path)) == (type(named), named, vars(named))
    with pytest.raises(InvalidArgument):
        parse({"path": url, option: url, "topic": "t"})


def test_an_option_without_a_value_is_absent(store):
    rows = pa.record_batch({"topic": ["t"], "value": [b"a"]})
    request = {"operation": "writer", "format": {}, "options": {**sink(store).options, "topic": None, "writerId": None}}
    writer = requests.writer(request | {"columns": from_arrow_schema(rows.schema).json(), "streaming": False})
    writer.commit([run_task(writer, [rows])])
    assert [topic.name for topic in store.topics()] == ["t"]


def test_a_worker_does_not_maintain_a_removed_store(tmp_path):
    def maintains():
        step, stopped = mock.Mock(), mock.Mock(threading.Event, wait=mock.Mock(side_effect=[False, True]))
        with mock.patch.object(running, "_stopped", stopped):
            running._repeat(step)
        return step.called

    jjq.open(tmp_path / "store").close()
    with mock.patch.object(scheduler.MaintenanceScheduler, "_start"):
        running = open_store(str(tmp_path / "store")).context.scheduler
    assert maintains()
    shutil.rmtree(tmp_path / "store")
    assert not maintains()
    close_stores()
