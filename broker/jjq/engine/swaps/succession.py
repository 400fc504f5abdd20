"""Makes a topic that takes a name look new to Kafka's clients, even if they have used it before."""

from dataclasses import replace

from jjq.catalog.rows import Statements
from jjq.history.epochs import epoch_s
from jjq.model import PartitionOffsets, TopicRow


def begin(
    tx: Statements, new_topic: TopicRow, offsets: list[PartitionOffsets], *, was_draft: bool, issued_s: int
) -> tuple[TopicRow, list[PartitionOffsets]]:
    """Raises a topic's lineage if needed, so that Kafka's clients see a newer epoch than the name had before.

    `issued_s` is the `last_epoch_s` of the topic that had the name. Returns the topic to save, and its offsets.
    """
    # The producers' sequence numbers have since advanced in another topic, so the stored ones are out of date.
    if not was_draft:
        tx.run("drop_topic_producers", topic_id=new_topic.id)
    now_s = epoch_s(new_topic.created_at, 0)
    lineage = max(bounds.lineage for bounds in offsets)
    if not lineage and issued_s < now_s:
        return new_topic, offsets
    new_lineage = max(lineage + 1, issued_s, now_s - 1)
    tx.run("add_topic_lineage", topic_id=new_topic.id, number=new_lineage)
    tx.run("set_topic_lineage", topic_id=new_topic.id, number=new_lineage)
    tenure = new_topic.tenure._replace(first_epoch_s=epoch_s(new_topic.created_at, new_lineage))
    return new_topic.with_tenure(tenure), [replace(bounds, lineage=new_lineage) for bounds in offsets]
