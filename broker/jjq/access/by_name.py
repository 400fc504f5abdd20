"""Runs a call that names its topics, even if one of the names passes to another topic meanwhile.

A correction gives a topic's name to a successor, and the old handle then raises TopicDeleted. A caller that gave only
the name should not see that error:

    by_name(store.topic, lambda find: find("orders").empty())

A caller that holds offsets must translate them instead, as `api/continued_reads.py` does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from jjq.access.topic_state import TopicState
from jjq.errors import Forbidden, TopicDeleted, TopicNotFound

Handle = TypeVar("Handle", bound=TopicState)
Result = TypeVar("Result")


def by_name(
    open_topic: Callable[[str], Handle],
    call: Callable[[Callable[[str], Handle]], Result],
    *,
    also_uses: Sequence[TopicState] = (),
    follows_replacements: bool = False,
) -> Result:
    """Runs `call`, and repeats it whenever it fails because one of its topics has just been corrected.

    `call` gets a function that opens a topic by name. Three kinds of topics are checked for a correction: those
    opened with that function, those in `also_uses`, and the one that the TopicDeleted error names.
    With `follows_replacements`, any new topic of that name causes a repeat, even an unrelated one.
    A write that may have taken effect (`error.outcome` is "partial" or "unknown") is never repeated.
    """
    used_ids: dict[str, str] = {}  # by name
    tried_successors: set[str] = set()

    def find(name: str) -> Handle:
        topic = open_topic(name)
        used_ids.setdefault(name, topic.id)
        return topic

    while True:
        used_ids = {topic.name: topic.id for topic in also_uses}
        try:
            return call(find)
        except TopicDeleted as error:
            if error.outcome is not None:
                raise
            if error.details.get("topic") and error.details.get("topic_id"):
                used_ids[error.details["topic"]] = error.details["topic_id"]
            successors = _successor_ids(open_topic, used_ids, follows_replacements)
            if successors <= tried_successors:  # a repeat would fail in the same way
                raise
            tried_successors |= successors


def _successor_ids(
    open_topic: Callable[[str], TopicState], used_ids: dict[str, str], follows_replacements: bool
) -> set[str]:
    """Returns the IDs of the topics that have taken over the names in `used_ids`."""
    successors = set()
    for name, used_id in used_ids.items():
        try:
            current = open_topic(name)
        except (TopicNotFound, Forbidden):
            continue
        is_another_topic = current.id != used_id
        if current.row.continues(used_id) or (follows_replacements and is_another_topic):
            successors.add(current.id)
    return successors
