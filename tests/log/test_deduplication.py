"""A resent message is found by its producer ID and sequence, or its outcome is reported as unknown."""

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest

import jjq
from jjq.columns.schema import physical_schema_of
from jjq.directory.log.recovery import copy_intact, fields_of, survey
from jjq.format.requests import Append
from jjq.format.stream import StreamReader
from jjq.storage.contracts import InconclusiveSearch
from tests.support.stores import assert_intact, roll

PRODUCER = b"\x01\x02\x03\x04\x05\x06"


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        yield store
        assert_intact(store)


@pytest.fixture
def topic(store: jjq.Store) -> jjq.Topic:
    return store.create_topic("t", sync="none")


def append(topic: jjq.Topic, sequence: int, values: list[bytes], producer: bytes = PRODUCER) -> int:
    request = Append(1, [None] * len(values), values, size=100, producer=producer, sequence=sequence)
    topic._log.appender(0).append(request)
    return request.offset


def found(topic: jjq.Topic, sequence: int, since: int = 0, producer: bytes = PRODUCER) -> int | None:
    place = topic.reader.source.find_append(0, producer, sequence, since)
    return None if place is None else place[0]


def test_message_is_found_only_by_its_producer_id_and_sequence(topic: jjq.Topic) -> None:
    topic.push_many([b"x"] * 5)
    assert [append(topic, n, [b"v"] * n) for n in (1, 2, 3)] == [5, 6, 8]
    topic.push(b"y")
    assert [found(topic, n) for n in (1, 2, 3, 4)] == [5, 6, 8, None]
    assert [found(topic, n, since=7) for n in (1, 2, 3)] == [None, 6, 8]
    assert found(topic, 1, producer=b"\x01\x02\x03\x04\x05\x07") is None
    assert found(topic, 0) is None
    record = topic.read(start=5, end=6, metadata=["_timestamp"]).read_all()
    assert topic.reader.source.find_append(0, PRODUCER, 1, 0) == (5, record.column("_timestamp")[0].value)


def test_single_value_carries_its_producer_id_and_sequence(topic: jjq.Topic) -> None:
    log = topic._log.appender(0)
    assert log.append_value(1, b"a", push_id=(PRODUCER, 5))[0] == 0
    topic.push(b"b")
    assert [found(topic, 5), found(topic, 0)] == [0, None]
    assert topic.read().read_all().column("value").to_pylist() == [b"a", b"b"]


def test_message_is_found_in_closed_files(store: jjq.Store, topic: jjq.Topic) -> None:
    append(topic, 1, [b"a"])
    roll(store, "t")
    append(topic, 2, [b"b"])
    roll(store, "t")
    assert [found(topic, n) for n in (1, 2, 3)] == [0, 1, None]


def test_outcome_is_unknown_after_compaction_or_emptying(store: jjq.Store, topic: jjq.Topic) -> None:
    append(topic, 1, [b"a"])
    roll(store, "t")
    store.maintain()
    assert topic.segments()[0].state == "sealed"
    with pytest.raises(InconclusiveSearch):
        found(topic, 1)
    append(topic, 2, [b"b"])
    assert found(topic, 2, since=1) == 1
    topic.empty()
    with pytest.raises(InconclusiveSearch):
        found(topic, 2, since=1)


def test_grouped_requests_keep_one_message_each(topic: jjq.Topic) -> None:
    log = topic._log.appender(0)
    requests = [Append(1, [None], [b"v"], size=100, producer=PRODUCER if n % 2 else b"", sequence=n) for n in range(6)]
    log._write(requests)
    assert [each.offset for each in requests] == list(range(6))
    assert [found(topic, n) for n in range(6)] == [None, 1, None, 3, None, 5]
    assert topic.read().read_all().num_rows == 6


def test_sequences_survive_the_file_copy_after_a_power_cut(store: jjq.Store, topic: jjq.Topic) -> None:
    append(topic, 7, [b"a", b"b"])
    topic.push(b"x")
    append(topic, 8, [b"c"])
    row = store.context.catalog.partition(topic.id, 0)
    directory, topic_bytes = topic.directory(0), bytes.fromhex(topic.id)
    seen = survey(directory, row, physical_schema_of(None), topic_bytes, 0)
    copy = copy_intact(directory, row, physical_schema_of(None), topic_bytes, 0, seen)
    copy.close_descriptors()
    original = (directory / f"{row.active}.arrows").read_bytes()
    assert len((directory / f"{copy.uuid}.arrows").read_bytes()) <= len(original)
    again = survey(directory, dataclasses.replace(row, active=copy.uuid), physical_schema_of(None), topic_bytes, 0)
    with StreamReader(directory, copy.uuid, physical_schema_of(None)) as stream:
        assert [(each.base_offset, each.sequence) for each in fields_of(stream, again.entries)] == [
            (0, 7),
            (2, 0),
            (3, 8),
        ]
    for suffix in ("arrows", "index"):
        (directory / f"{copy.uuid}.{suffix}").unlink()
