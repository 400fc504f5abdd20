"""Runs a call that names its topics, even if one of the names passes to another topic meanwhile.

A correction gives a topic's name to a successor, and the old handle then raises TopicDeleted. A caller that gave only
the name should not see that error:

    by_name(store.topic, lambda find: find("orders").empty())

A caller that holds offsets must translate them instead, as `api/continued_reads.py` does.
"""

from collections.abc import Callable, Collection, Sequence

from jjq.access.topic_state import TopicState
from jjq.errors import Forbidden, TopicDeleted, TopicNotFound


def by_name[Handle: TopicState, Result](
    open_topic: Callable[[str], Handle],
    call: Callable[[Callable[[str], Handle]], Result],
    *,
    also_uses: Sequence[TopicState] = (),
    retries_replacements: bool = False,
) -> Result:
    """Runs `call`, and repeats it whenever it fails because one of its topics has just been corrected.

    `call` gets a function that opens a topic by name. Three kinds of topics are checked for a correction: those
    opened with that function, those in `also_uses`, and the one that the TopicDeleted error names.
    With `retries_replacements`, a topic that loses its name in any way causes a repeat, as in `across_replacements`.
    A write that may have taken effect (`error.outcome` is "partial" or "unknown") is never repeated.
    """
    used_ids: dict[str, str] = {}  # by name

    def find(name: str) -> Handle:
        topic = open_topic(name)
        used_ids.setdefault(name, topic.id)
        return topic

    def attempt() -> Result:
        nonlocal used_ids
        used_ids = {topic.name: topic.id for topic in also_uses}
        return call(find)

    def causes(error: TopicDeleted) -> Collection[str | None]:
        failed_name = error.details.get("topic")
        failed_id = error.details.get("topic_id")
        if retries_replacements:
            return [failed_id, *used_ids.values()]
        if failed_name and failed_id:
            used_ids[failed_name] = failed_id
        return _successor_ids(open_topic, used_ids)

    return _repeat(attempt, causes)


def across_replacements[Result](call: Callable[[], Result]) -> Result:
    """Runs a call that looks up its own topics, and repeats it once for each topic that loses its name meanwhile.

    The repeat finds what a later call would find: a successor, an unrelated topic, or no topic.
    """
    return _repeat(call, lambda error: [error.details.get("topic_id")])


def _repeat[Result](call: Callable[[], Result], causes: Callable[[TopicDeleted], Collection[str | None]]) -> Result:
    """Repeats `call` for as long as each TopicDeleted error has a new cause. A cause is the ID of a topic."""
    known_causes: set[str | None] = set()
    while True:
        try:
            return call()
        except TopicDeleted as error:
            if error.outcome is not None:
                raise
            new_causes = set(causes(error)) - known_causes
            if not new_causes:  # a repeat would fail in the same way
                raise
            known_causes |= new_causes


def _successor_ids(open_topic: Callable[[str], TopicState], used_ids: dict[str, str]) -> set[str]:
    """Returns the IDs of the topics that continue those in `used_ids` after a correction."""
    successors = set()
    for name, used_id in used_ids.items():
        try:
            current_topic = open_topic(name)
        except TopicNotFound, Forbidden:
            continue
        if current_topic.row.continues(used_id):
            successors.add(current_topic.id)
    return successors
