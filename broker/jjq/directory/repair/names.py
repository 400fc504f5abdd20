"""Settles the names of recovered topics, whose files may have been written on either side of a transaction."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from jjq.directory.repair.candidates import RecoveredTopic
from jjq.directory.topic_file import MOVING
from jjq.model import SWAP, TopicRow, is_hidden, is_replaced, replaced_name, visible_name


def assign_names(topics: Collection[RecoveredTopic], has_records: Callable[[RecoveredTopic], bool]) -> list[str]:
    """Makes the names unique, and keeps every topic visible that may have been. Returns notes for the report."""
    notes = []

    def set_aside(topic: RecoveredTopic, why: str) -> None:
        name = f"recovered-{topic.row.id[:8]}"
        notes.append(f"topic {visible_name(topic.row.name)!r} {why}; {topic.row.id} is now {name}")
        topic.row = replace(topic.row, name=name)

    _finish_swaps({each.row.id: each for each in topics})
    taken = set()
    # A process may also have died while creating or deleting a topic. The one with records, or else the older, wins.
    for topic in sorted(topics, key=lambda each: (-_swapped_at(each.row), not has_records(each), each.row.created_at)):
        if topic.row.config.pop(MOVING, False) and is_hidden(topic.row.name):
            set_aside(topic, "was being swapped, with an unknown outcome")
        elif topic.row.name in taken and is_replaced(topic.row.name):
            topic.row = replace(topic.row, name=replaced_name(visible_name(topic.row.name), topic.row.id))
        elif topic.row.name in taken:
            set_aside(topic, "exists twice")
        taken.add(topic.row.name)
    return notes


def _finish_swaps(by_id: dict[str, RecoveredTopic]) -> None:
    """Each topic records all the names that its last swap gave out, so one saved file proves the whole swap."""
    for state in sorted((each.row.config.get(SWAP, {}) for each in by_id.values()), key=lambda each: each.get("at", 0)):
        for topic_id, name in state.get("names", {}).items():
            if (topic := by_id.get(topic_id)) is not None and _swapped_at(topic.row) < state["at"]:
                config = topic.row.config | {SWAP: {"at": state["at"]}, MOVING: False}
                topic.row = replace(topic.row, name=name, config=config)


def _swapped_at(row: TopicRow) -> int:
    return int(row.config.get(SWAP, {}).get("at", 0))
