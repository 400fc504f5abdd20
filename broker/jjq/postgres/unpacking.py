"""Moves the last live members out of packs, so that a long-lived member cannot keep deleted records in the bucket."""

import itertools
import json
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq.catalog.base import Catalog
from jjq.config import GRACE_US
from jjq.errors import JjqError
from jjq.format.codec import crc32c
from jjq.model import Segment, TopicRow
from jjq.postgres import upload_owners
from jjq.postgres.driver import PostgresDriver
from jjq.storage.bucket.cold import ColdStore, segment_key
from jjq.storage.bucket.packs import alias_key, file_of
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
        config = topic.settings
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
        """Moves the members that are due out of their packs, each into one object for all topics that share it."""
        packs = [pack for (pack,) in self._driver.rows("packs_to_unpack")]
        if not packs:
            return
        if self._run.may_remove is None:  # a vacuum names its own topics
            topics = self._catalog.topics()  # the dormant ones share these packs too
        now = self._run.now()
        limits = {topic.id: now - _wait_us(topic, self._run.grace_us) for topic in topics}
        moves_by_file: dict[str, list[_MemberMove]] = {}
        for topic_id, partition, *row in self._driver.rows("parts_to_unpack", packs=packs, limits=json.dumps(limits)):
            member = Segment(*row)
            moves = moves_by_file.setdefault(file_of(str(member.key)), [])
            name = uuid.uuid4().hex
            key = alias_key(str(moves[0].copy.key), topic_id, name) if moves else segment_key(topic_id, partition, name)
            moves.append(_MemberMove(topic_id, partition, member, replace(member, uuid=name, key=key)))
        files = list(moves_by_file)
        for file_batch in itertools.batched(files, _MOVES_AT_ONCE, strict=False):
            if self._run.stop and self._run.stop.is_set():
                return
            self._move_members({file: moves_by_file[file] for file in file_batch})

    def _move_members(self, moves_by_file: Mapping[str, Sequence[_MemberMove]]) -> None:
        """Downloads pack members, uploads each intact one separately, and swaps the copies into the catalog."""
        objects = self._cold.objects()
        contents = {}
        intact_moves = list[_MemberMove]()
        for file, content in objects.get_many(moves_by_file).items():
            moves = moves_by_file[file]
            member = moves[0].member
            if content is not None and (len(content), crc32c(content)) == (member.length, member.crc):
                contents[str(moves[0].copy.key)] = content
                intact_moves += moves
            elif any(self._catalog.segment(move.member.uuid) for move in moves):
                self._run.report.errors.append(f"{objects.location(file)} is missing or damaged; run `jjq repair`")
        if not intact_moves:
            return
        keys = [str(move.copy.key) for move in intact_moves]
        subjects = [move.copy.uuid for move in intact_moves]
        sizes = [move.copy.length for move in intact_moves]
        rewrites = [(move.topic_id, move.partition, [move.member], [move.copy]) for move in intact_moves]
        swapped_keys = set[str]()
        try:
            upload_owners.begin_rewrites(self._driver, keys, subjects, sizes)
            objects.put_many(contents)
            outcomes = self._catalog.history.swap_all(rewrites, self._driver.now_us() + GRACE_US)
            swapped_keys.update(itertools.compress(keys, outcomes))
        finally:
            # Abort the uploads that were not swapped in. The statement leaves any that did become live unchanged.
            if unused_keys := [key for key in keys if key not in swapped_keys]:
                self._driver.scoped(unused_keys[0]).run("abort_uploads", durable=True, keys=unused_keys)
        moved_bytes = sum(len(contents[file]) for file in set(map(file_of, swapped_keys)))
        self._run.report.bytes_read += moved_bytes
        self._run.report.bytes_written += moved_bytes
