"""Moves the last live members out of packs, so that a long-lived member cannot keep deleted records in the bucket."""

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

WAIT_US = 3_600_000_000  # by then, compaction has usually replaced a member anyway
_MOVES_AT_ONCE = 16  # members in memory


class _MemberMove(NamedTuple):
    topic_id: str
    partition: int
    member: Segment
    copy: Segment


def _wait_us(topic: TopicRow, grace_us: int | None) -> int:
    """Returns how long a topic's segments may wait before they are moved out of a shared object (a pack).

    The wait never exceeds the topic's history or retention, before which no record expires, so it delays no deletion.
    """
    try:
        config = TopicConfig.from_dict(topic.config)
    except JjqError:  # maintenance has reported it
        return WAIT_US
    limits = WAIT_US, grace_us, config.retention_us, config.history_us
    return min(limit for limit in limits if limit is not None)


class Unpacker:
    def __init__(self, driver: PostgresDriver, catalog: Catalog, cold: ColdStore, run: MaintenanceRun) -> None:
        self._driver = driver
        self._catalog = catalog
        self._cold = cold
        self._run = run

    def unpack(self, topics: Sequence[TopicRow]) -> None:
        """Moves the segments that are due out of their packs, each into an object of its own."""
        now = self._run.now()
        limits = {topic.id: now - _wait_us(topic, self._run.grace_us) for topic in topics}
        moves = []
        for topic_id, partition, *row in self._driver.rows("parts_to_unpack", limits=json.dumps(limits)):
            member = Segment(*row)
            name = uuid.uuid4().hex
            copy = replace(member, uuid=name, key=segment_key(topic_id, partition, name))
            moves.append(_MemberMove(topic_id, partition, member, copy))
        for start in range(0, len(moves), _MOVES_AT_ONCE):
            if self._run.stop and self._run.stop.is_set():
                return
            self._move_members(self._cold.objects(), moves[start : start + _MOVES_AT_ONCE])

    def _move_members(self, objects: ObjectStore, moves: Sequence[_MemberMove]) -> None:
        """Downloads packed segments, uploads each intact one separately, and swaps the copies into the catalog."""
        bytes_by_key = objects.get_many(str(move.member.key) for move in moves)
        contents = {}
        for move in moves:
            content = bytes_by_key[str(move.member.key)]
            if content is not None and (len(content), crc32c(content)) == (move.member.length, move.member.crc):
                contents[str(move.copy.key)] = content
            elif self._catalog.segment(move.member.uuid) is not None:
                location = objects.location(str(move.member.key))
                self._run.report.errors.append(f"{location} is missing or damaged; run `jjq repair`")
        intact_moves = [move for move in moves if move.copy.key in contents]
        keys = list(contents)
        subjects = [move.copy.uuid for move in intact_moves]
        try:
            self._driver.rows("begin_uploads", keys=keys, subjects=subjects, sizes=list(map(len, contents.values())))
            objects.put_many(contents)
            for topic_id, partition, member, copy in intact_moves:
                garbage, due_at = segment_keys(topic_id, partition, [member]), self._driver.now_us() + GRACE_US
                if self._catalog.history.swap(topic_id, partition, [member], [copy], garbage, due_at):
                    keys.remove(str(copy.key))
                    self._run.report.bytes_read += member.length
                    self._run.report.bytes_written += member.length
        finally:
            # Abort the uploads that were not swapped in. The statement leaves any that did become live unchanged.
            if keys:
                self._driver.scoped(keys[0]).run("abort_uploads", durable=True, keys=keys)
