"""Limits on the source offsets that a query reports, so that one client cannot break the status of all jobs."""

from jjq.api.jobs import kafka_topics_in
from jjq.base.checks import MAX_INT, check_list
from jjq.config import MAX_PARTITIONS
from jjq.errors import InvalidArgument
from jjq.history.queries import feed_positions_in, topics_in

_MAX_LENGTH = 4 << 20
_MAX_TOPICS = 10_000
_MAX_NAME_LENGTH = 1000


def check_source_offsets(source_offsets: object) -> tuple[str, ...]:
    """Returns the offsets of a query's sources. Raises InvalidArgument if no source could have one of them."""
    texts = tuple(check_list(source_offsets, str, "the offsets of a source must be text"))
    for text in texts:
        if problem := find_problem(text):
            raise InvalidArgument(f"the offsets of a source {problem}")
    return texts


def find_problem(offsets: object) -> str | None:
    """Returns why the status cannot use one source's offsets, or None. An unknown kind of source may have any text."""
    if not isinstance(offsets, str):
        return "must be text"
    if len(offsets) > _MAX_LENGTH:
        return f"can have at most {_MAX_LENGTH:,} characters, not {len(offsets):,}"
    topics = topics_in(offsets)
    if topics is None:
        return _find_name_problem(kafka_topics_in(offsets))

    numbers: list[int] = []
    for topic in topics:
        if max(topic.offsets, default=0) >= MAX_PARTITIONS:
            return f"can only have partitions below {MAX_PARTITIONS}"
        numbers += topic.offsets.values()
    for positions in feed_positions_in(offsets).values():
        numbers += (position.lineage for position in positions.partitions.values())
        numbers.append(positions.version or 0)
    if min(numbers, default=0) < 0 or max(numbers, default=0) > MAX_INT:
        return f"can only have numbers from 0 to {MAX_INT}"
    return _find_name_problem([topic.name for topic in topics]) or _find_name_problem([topic.id for topic in topics])


def _find_name_problem(names: list[str]) -> str | None:
    if len(names) > _MAX_TOPICS:
        return f"can have at most {_MAX_TOPICS:,} topics, not {len(names):,}"
    if any(len(name) > _MAX_NAME_LENGTH or not name.isprintable() for name in names):
        return f"can only have printable topic names and IDs of at most {_MAX_NAME_LENGTH:,} characters"
    return None
