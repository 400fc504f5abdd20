"""Refuses to erase records by an offset that a pipe's row may have stored before a correction moved them."""

from collections.abc import Collection, Iterator

from jjq.errors import InvalidArgument
from jjq.filters.predicates import Junction, Predicate, column_paths
from jjq.filters.pruning import Filter
from jjq.format.statistics import Bounds
from jjq.model import TopicRow

_POSITION_COLUMNS = {"_topic", "_partition", "_offset"}


def check_offsets_unmoved(topic: TopicRow, where: Filter) -> None:
    """Raise InvalidArgument if an OR branch of the condition may select a moved record by its position alone.

    A correction has moved the records below each partition's `floor`, so a stored offset may now name another record.
    """
    if (continuation := topic.continuation) is None or not any(continuation.piped_floors):
        return
    for branch in _or_branches(where.predicate):
        for partition, floor in enumerate(continuation.piped_floors):
            moved_bounds = {"_partition": Bounds(partition, partition, 0, 1), "_offset": Bounds(0, floor - 1, 0, floor)}
            if (
                floor
                and "_offset" in _tested_columns(branch, where)
                and _may_select_by_position(branch, where, moved_bounds)
            ):
                raise _moved_offsets_error(topic, partition, floor)


def check_selected_unmoved(topic: TopicRow, columns: Collection[str], partition: int, offset: int) -> None:
    """Raise InvalidArgument if another engine has selected a moved record by testing only position `columns`."""
    continuation = topic.continuation
    floors = continuation.piped_floors if continuation else ()
    is_by_position = "_offset" in columns and set(columns) <= _POSITION_COLUMNS
    if is_by_position and partition < len(floors) and offset < floors[partition]:
        raise _moved_offsets_error(topic, partition, floors[partition])


def _moved_offsets_error(topic: TopicRow, partition: int, floor: int) -> InvalidArgument:
    return InvalidArgument(
        f"a correction or revert has moved the records before offset {floor} of partition {partition} of topic "
        f"{topic.name!r}, so the _source_offset of a pipe's row may name another record, and nothing was "
        "changed; select the record by its value or _key instead, or read the topic to find its present "
        "offset, and add its _timestamp to the condition",
        topic=topic.name,
        partition=partition,
        offset=floor,
    )


def _or_branches(predicate: Predicate) -> Iterator[Predicate]:
    if isinstance(predicate, Junction) and (not predicate.is_and or len(predicate.terms) == 1):
        for term in predicate.terms:
            yield from _or_branches(term)
    else:
        yield predicate


def _tested_columns(predicate: Predicate, where: Filter) -> set[str]:
    return {where.stored_names[path[0]] for path in column_paths(predicate)}


def _may_select_by_position(predicate: Predicate, where: Filter, moved_bounds: dict[str, Bounds]) -> bool:
    """Return whether the predicate may select a record within `moved_bounds` by its position alone."""
    if isinstance(predicate, Junction):
        combine = all if predicate.is_and else any
        return combine(_may_select_by_position(term, where, moved_bounds) for term in predicate.terms)
    columns = _tested_columns(predicate, where)
    if not columns <= _POSITION_COLUMNS:
        return False
    if len(columns) > 1:
        return True
    bounds = moved_bounds.get(columns.pop())
    return bounds is None or predicate.may_match(bounds)
