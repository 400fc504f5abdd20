"""Stores that Kafka's producers choose the partitions of a topic's keys; see `format/kafka_routing.py`."""

from jjq.access.topic_state import TopicState
from jjq.engine.early_closes import close_early
from jjq.storage.context import Context


def record_kafka_routing(context: Context, topic: TopicState) -> None:
    """Stores the entry unless the topic has it, and refreshes the handle. Raises TopicDeleted."""

    def try_save() -> None:
        with context.storage.topics.lock(topic.id) as lock:
            row = context.topic_row(topic.id)
            if not row.state.kafka_routed:
                row = close_early(context, lock, row)  # so that every process reloads the definition
                lock.save(row.with_state(row.state._replace(kafka_routed=True)))

    context.check_open(write=True)
    topic.refresh_for_write()
    while not topic.row.state.kafka_routed:  # a correction may replace the topic meanwhile
        context.catalog.retry(try_save)
        topic.refresh_for_write()
