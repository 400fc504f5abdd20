"""Moves the last live parts out of packs, so that one long-lived part cannot keep deleted records in the bucket."""

from __future__ import annotations

import json
import uuid
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq.catalog.base import Catalog
from jjq.catalog.garbage import segment_keys
from jjq.config import GRACE_US, TopicConfig
from jjq.errors import JjqError
from jjq.format.codec import crc32c
from jjq.model import Segment, TopicRow
from jjq.postgres.driver import PostgresDriver
from jjq.storage.bucket.cold import ColdStore, segment_key
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.upkeep import MaintenanceRun

WAIT_US = 3_600_000_000  # by then, compaction has usually replaced a part anyway
_AT_ONCE = 16  # parts in memory


class _Move(NamedTuple):
    topic_id: str
    partition: int
    part: Segment
    copy: Segment


def _wait_us(topic: TopicRow, grace_us: int | None) -> int:
    """No record leaves a topic before its history or retention has passed, so this wait delays no deletion."""
    try:
        config = TopicConfig.from_dict(topic.config)
    except JjqError:  # maintenance has reported it
        return WAIT_US
    limits = WAIT_US, grace_us, config.retention_us, config.history_us
    return min(each for each in limits if each is not None)


class Unpacker:
    def __init__(self, driver: PostgresDriver, catalog: Catalog, cold: ColdStore, run: MaintenanceRun) -> None:
        self._driver = driver
        self._catalog = catalog
        self._cold = cold
        self._run = run

    def unpack(self, topics: Sequence[TopicRow]) -> None:
        """Copies each part that is due to an object of its own, and swaps the copy in as compaction would."""
        now = self._run.now()
        limits = {topic.id: now - _wait_us(topic, self._run.grace_us) for topic in topics}
        moves = []
        for topic_id, partition, *row in self._driver.rows("parts_to_unpack", limits=json.dumps(limits)):
            part = Segment(*row)
            name = uuid.uuid4().hex
            copy = replace(part, uuid=name, key=segment_key(topic_id, partition, name))
            moves.append(_Move(topic_id, partition, part, copy))
        for start in range(0, len(moves), _AT_ONCE):
            if self._run.stop and self._run.stop.is_set():
                return
            self._move(self._cold.objects(), moves[start : start + _AT_ONCE])

    def _move(self, objects: ObjectStore, moves: Sequence[_Move]) -> None:
        found = objects.get_many(str(each.part.key) for each in moves)
        contents = {}
        for each in moves:
            data = found[str(each.part.key)]
            if data is not None and (len(data), crc32c(data)) == (each.part.length, each.part.crc):
                contents[str(each.copy.key)] = data
            elif self._catalog.segment(each.part.uuid) is not None:
                location = objects.location(str(each.part.key))
                self._run.report.errors.append(f"{location} is missing or damaged; run `jjq repair`")
        intact = [each for each in moves if each.copy.key in contents]
        keys = list(contents)
        subjects = [each.copy.uuid for each in intact]
        try:
            self._driver.rows("begin_uploads", keys=keys, subjects=subjects, sizes=list(map(len, contents.values())))
            objects.put_many(contents)
            for topic_id, partition, part, copy in intact:
                garbage, due_at = segment_keys(topic_id, partition, [part]), self._driver.now_us() + GRACE_US
                if self._catalog.history.swap(topic_id, partition, [part], [copy], garbage, due_at):
                    keys.remove(str(copy.key))
                    self._run.report.bytes_read += part.length
                    self._run.report.bytes_written += part.length
        finally:
            if keys:  # only those that are still pending change
                self._driver.scoped(keys[0]).run("abort_uploads", durable=True, keys=keys)
