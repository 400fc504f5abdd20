"""Settles the names of recovered topics, whose files may have been written on either side of a transaction."""

from collections.abc import Callable, Collection
from dataclasses import replace

from jjq.base.names import is_earlier
from jjq.directory.repair.candidates import RecoveredTopic
from jjq.history.swap_record import DraftRecord, RevertRecord, Succession, Tenure
from jjq.model import DRAFT_PREFIX, is_hidden, is_replaced, replaced_name, visible_name


def assign_names(topics: Collection[RecoveredTopic], has_records: Callable[[RecoveredTopic], bool]) -> list[str]:
    """Gives the recovered topics unique names, and returns warnings for the report.

    A hidden topic that an interrupted swap may have made visible gets a visible name.
    """
    warnings = []

    def set_aside(topic: RecoveredTopic, reason: str) -> None:
        name = f"recovered-{topic.row.id[:8]}"
        warnings.append(f"topic {visible_name(topic.row.name)!r} {reason}; {topic.row.id} is now {name}")
        topic.row = replace(topic.row, name=name)

    _finish_swaps({topic.row.id: topic for topic in topics})
    _finish_renames(topics)
    used_names = set()
    # A crash while creating or deleting a topic can also leave two topics with one name. The latest swapped topic keeps
    # the name, then the topic with records, then the older topic.
    for topic in sorted(topics, key=lambda topic: (-topic.row.tenure.at, not has_records(topic), topic.row.created_at)):
        was_moving = topic.row.state.moving
        topic.row = topic.row.with_state(topic.row.state._replace(moving=False))
        if was_moving and is_hidden(topic.row.name):
            set_aside(topic, "was being swapped, with an unknown outcome")
        elif topic.row.name in used_names and is_replaced(topic.row.name):
            topic.row = replace(topic.row, name=replaced_name(visible_name(topic.row.name), topic.row.id))
        elif topic.row.name in used_names:
            set_aside(topic, "exists twice")
        used_names.add(topic.row.name)
    return warnings


def _finish_renames(topics: Collection[RecoveredTopic]) -> None:
    """Gives each earlier replaced topic the name of its table. A rename saves their files last."""
    rows = sorted((topic.row for topic in topics), key=lambda row: row.tenure.at)
    names = {
        row.table_id: visible_name(row.name)
        for row in rows
        if not (is_earlier(row.name) or row.name.startswith(DRAFT_PREFIX))
    }
    for topic in topics:
        if is_earlier(topic.row.name) and (name := names.get(topic.row.table_id)):
            topic.row = replace(topic.row, name=replaced_name(name, topic.row.id))


def _finish_swaps(topics_by_id: dict[str, RecoveredTopic]) -> None:
    """Completes the renames of swaps that reached only some of their topics' files.

    Each topic file records all the names that its last swap assigned, so one saved file proves the whole swap.
    """
    for swap in sorted((topic.row.tenure for topic in topics_by_id.values()), key=lambda tenure: tenure.at):
        for topic_id, name in swap.names.items():
            if (topic := topics_by_id.get(topic_id)) is not None and topic.row.tenure.at < swap.at:
                state = topic.row.state._replace(
                    tenure=Tenure(at=swap.at),
                    succession=Succession(),
                    revert=RevertRecord(),
                    draft=DraftRecord(),
                    moving=False,
                )
                topic.row = replace(topic.row, name=name).with_state(state)
