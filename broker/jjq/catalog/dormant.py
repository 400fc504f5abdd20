"""Records which replaced topics maintenance can pass over, so that its cost does not grow with their number.

An earlier replaced topic is *dormant* unless it has an entry `awake` in `meta`. All other topics are always awake.
Whatever gives such a topic new work must wake it. Only maintenance makes it dormant; see `maintenance/dormancy.py`.
"""

from typing import Any, NamedTuple

from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, PartitionRow, topic_row, transaction
from jjq.model import TopicRow


class TopicCounts(NamedTuple):
    total: int
    dormant: int


def _sortable(time_us: int) -> str:
    return f"{time_us:020}"


class DormantTopics:
    """The catalog's statements about dormant topics."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._parsed_topics: dict[tuple[Any, ...], TopicRow] = {}  # of the last listing, by their columns

    def counts(self) -> TopicCounts:
        ((total, awake),) = self._driver.rows("topic_counts")
        return TopicCounts(total, total - awake)

    def ids(self) -> set[str]:
        return {topic_id for (topic_id,) in self._driver.rows("dormant_topic_ids")}

    def awake_topics(self) -> list[TopicRow]:
        """Lists the awake topics. It parses only the changed ones, because maintenance lists them several times."""
        known_topics = self._parsed_topics
        topics = {row: known_topics.get(row) or topic_row(row) for row in self._driver.rows("awake_topics")}
        self._parsed_topics = topics
        return list(topics.values())

    def awake_partitions(self) -> list[PartitionRow]:
        return [PartitionRow(*row) for row in self._driver.rows("awake_partitions")]

    def wake(self, topic_id: str) -> None:
        self._driver.run("wake_topic", durable=True, topic_id=topic_id)

    def wake_name(self, name: str) -> None:
        """Wakes the topics that have had a visible name."""
        self._driver.run("wake_topics_of_name", durable=True, name=name)

    def wake_all(self) -> None:
        self._driver.run("wake_all_topics", durable=True)

    @transaction
    def wake_due(self, now: int) -> None:
        """Wakes the topics whose time has come."""
        topic_ids = [topic_id for (topic_id,) in self._driver.rows("topics_to_wake", now=_sortable(now))]
        if not topic_ids:
            return
        with self._driver.write(durable=False) as tx:
            tx.run_many("wake_topic", [{"topic_id": topic_id} for topic_id in topic_ids])
            tx.run_many("drop_meta", [{"key": Meta.WAKE_AT.key(topic_id)} for topic_id in topic_ids])

    def put_to_sleep(self, topic_id: str, wake_at: int | None) -> None:
        """Makes a topic dormant until a time, or with None until something wakes it."""
        driver = self._driver.scoped(f"retire {topic_id}")
        if wake_at is not None:
            driver.run("set_meta", durable=False, key=Meta.WAKE_AT.key(topic_id), value=_sortable(wake_at))
        driver.run("drop_meta", durable=False, key=Meta.AWAKE.key(topic_id))
