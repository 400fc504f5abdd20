"""Maintenance runs that pause with their output uploaded but not committed."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa

from jjq.engine.maintenance.snapshot_rules import MIN_TAIL_ROWS

VALUES = [b"%d" % number for number in range(8)]


def needs_sealing(store, name):
    topic = store.create_topic(name, segment_rows=1, exist_ok=True)
    for value in VALUES:
        topic.push(value)
    return topic


def needs_merge(store, name):
    topic = store.create_topic(name, segment_rows=1)
    for value in VALUES:
        with store.stage() as stage:
            stage.write(topic, pa.table({"value": [value]}))
            store.commit(stage.finish())
    return topic


def needs_snapshot(store, name):
    topic = store.create_topic(name, schema={"id": int}, key="id")
    topic.push_table(pa.table({"id": range(MIN_TAIL_ROWS)}))
    return topic


def rolled(topic):
    return sum(segment.state == "rolled" for segment in topic.segments())


@contextlib.contextmanager
def paused(store, start=None):
    """Pauses the first upload of `start`, by default a maintenance run, until the block ends. Yields its future."""
    bucket, reached, resume = store.context.storage.bucket, threading.Event(), threading.Event()

    def upload(*arguments):
        del bucket._upload
        bucket._upload(*arguments)
        reached.set()
        resume.wait()

    bucket._upload = upload
    with ThreadPoolExecutor(1) as pool:
        try:
            running = pool.submit(start or store.maintain)
            assert reached.wait(120), running.result(0)
            yield running
        finally:
            resume.set()
