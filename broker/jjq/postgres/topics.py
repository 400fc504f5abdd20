"""Creates, changes and deletes the topics of a shared store, which exist only in the catalog."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence

from jjq.catalog.base import Catalog
from jjq.catalog.rows import Statements
from jjq.format.codec import NO_TS
from jjq.model import PartitionOffsets, TopicOffsets, TopicRow
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.tails import Tails

BOOT_ID = "shared"  # a shared store outlives every reboot


class PostgresTopics:
    """Implements `TopicAdmin`."""

    def __init__(self, driver: PostgresDriver, catalog: Catalog, tails: Tails, notify: Callable[[str], None]) -> None:
        self._driver = driver
        self._catalog = catalog
        self._tails = tails
        self._notify = notify

    def create(self, row: TopicRow) -> bool:
        return self._catalog.add_topic(row, BOOT_ID, NO_TS)

    @contextlib.contextmanager
    def lock(self, topic_id: str, *, deleting: bool = False) -> Iterator[_TopicLock]:
        with self.lock_all([topic_id]) as locks:
            yield locks[topic_id]

    @contextlib.contextmanager
    def lock_versions(self, topic_id: str) -> Iterator[None]:
        with self._driver.scoped(f"versions {topic_id}").enclose() as tx:
            tx.rows("lock_versions", topic_id=topic_id)
            yield

    @contextlib.contextmanager
    def lock_all(self, topic_ids: Iterable[str]) -> Iterator[dict[str, _TopicLock]]:
        """Locks topics.

        The block is one transaction with the exclusive writer lock, so no segment can start until it ends.
        """
        locks = {topic_id: _TopicLock(self._driver, self._catalog, topic_id) for topic_id in topic_ids}
        with self._driver.enclose():
            yield locks
        for topic_id in locks:
            self._notify(topic_id)

    def save_copy(self, topic_id: str) -> None:
        """The catalog has the only copy."""

    def offsets(self, names: Sequence[str] | None, matching: Callable[[str], bool] | None) -> dict[str, TopicOffsets]:
        rows = self._driver.rows("topic_ends", names=None if names is None else list(names))
        self._tails.record_lineage(max((row[-1] for row in rows), default=0))
        offsets_by_name = {}
        for (topic_id, name), group in itertools.groupby(rows, key=lambda row: row[:2]):
            if matching is None or matching(name):
                self._catalog.cache_name(topic_id, name)
                offsets_by_name[name] = TopicOffsets(topic_id, name, tuple(PartitionOffsets(*row[2:]) for row in group))
        return offsets_by_name

    def used_bytes(self, topic_ids: Sequence[str]) -> dict[str, int]:
        return dict(self._driver.rows("used_bytes", topic_ids=list(topic_ids)))

    def modified_us(self, topic_id: str) -> int:
        return int(self._driver.rows("last_append", topic_id=topic_id)[0][0])


class _TopicLock:
    """Implements `TopicLock`."""

    def __init__(self, driver: PostgresDriver, catalog: Catalog, topic_id: str) -> None:
        self._driver = driver
        self._catalog = catalog
        self._topic_id = topic_id

    def close_active(self, reason: str) -> None:
        self._driver.call("close_tails", topic_id=self._topic_id, due=None)

    def save(self, row: TopicRow, also: Callable[[Statements], None] | None = None) -> None:
        self._catalog.alter_topic(row, BOOT_ID, NO_TS, also)

    def renaming(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def drop(self, due_at: int) -> None:
        self.close_active("deleted")
        self._catalog.drop_topic(self._topic_id, [], due_at)
