"""Makes a topic that takes a name look new to Kafka's clients, even if they have used it before."""

from __future__ import annotations

from collections.abc import Sequence

from jjq.base.epochs import epoch_s
from jjq.catalog.rows import Statements
from jjq.model import DRAFT, SWAP, TopicRow, is_hidden


def begin(tx: Statements, before: Sequence[TopicRow], after: Sequence[TopicRow]) -> None:
    """Call it once the names have moved. It may add `first_epoch_s` to the state in `after`, which the caller saves."""
    found = tx.row_each("highest_lineage", [{"topic_id": row.id} for row in before])
    lineages = {row.id: highest[0] for row, highest in zip(before, found, strict=True) if highest}
    # Lineage 0 is never ahead of the clock, but the others can be.
    issued = {row.name: epoch_s(row.created_at, lineages[row.id]) for row in before if lineages[row.id]}
    for old, new in zip(before, after, strict=True):
        if is_hidden(new.name):
            continue
        if not old.name.startswith(DRAFT):  # its producers have gone on counting elsewhere
            tx.run("drop_topic_producers", topic_id=new.id)
        now_s = epoch_s(new.created_at, 0)
        if lineages[new.id] or issued.get(new.name, 0) >= now_s:
            number = max(lineages[new.id] + 1, issued.get(new.name, 0), now_s - 1)
            tx.run("add_topic_lineage", topic_id=new.id, number=number)
            tx.run("set_topic_lineage", topic_id=new.id, number=number)
            new.config[SWAP]["first_epoch_s"] = epoch_s(new.created_at, number)
