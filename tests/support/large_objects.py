"""Pushes large objects, and checks that none is lost or leaked."""

from pathlib import Path

import jjq
from jjq.engine.write import objects
from tests.crash.checks import open_alone

CONTENT = b"an object"
DAY_US = 86_400_000_000


def make(path: Path) -> None:
    with open_alone(path) as store:
        store.create_topic("t").push(b"before")


def push(store: jjq.Store) -> None:
    store.topic("t").push_file(CONTENT, "name")


def push_alone(path: Path) -> None:
    with open_alone(path) as store:
        push(store)


def kept(store: jjq.Store) -> list[Path]:
    return [path for path in (store.path / "objects").rglob("*") if path.is_file()]


def check_objects(store: jjq.Store) -> int:
    """Check that every record has its object, including after a sweep, and return their number."""
    topic = store.topic("t")
    for _ in range(2):
        found = 0
        for record in topic.records(
            [each for p in topic.offsets() for each in topic.plan(p.partition, p.start, p.end)]
        ):
            if record.headers:
                with store.open_object(record) as stream:
                    assert stream.read() == CONTENT
                found += 1
        objects.sweep(store.context)
    return found
