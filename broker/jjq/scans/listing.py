"""Lists a table's versions, and counts the records that are newer than all of them."""

import logging

from jjq.base.checks import check_int, counted
from jjq.errors import DamagedSegment, TopicDeleted
from jjq.history.versions import ANY_VERSION, Version
from jjq.scans.history import initial_start_offsets
from jjq.scans.source import TableSource

_log = logging.getLogger("jjq.topic")


def list_versions(topic: TableSource, count: int | None, *, record: bool) -> tuple[list[Version], int]:
    """Returns the newest `count` versions, and the number of records from before this call that no version includes.

    With `record`, the store may first record a version for such records.
    """
    count = None if count is None else check_int(count, "limit", 1)
    topic_id, end_offsets = _current_end_offsets(topic)
    versions = topic._log.versions(count, None if record else ANY_VERSION)
    if not versions:
        _current_end_offsets(topic)  # raises if the table was deleted meanwhile
    if versions and versions[0].topic_id == topic_id:
        version_ends = {partition: end for partition, (end, _) in enumerate(versions[0].places)}
        return versions, sum(max(0, end - version_ends.get(partition, 0)) for partition, end in enumerate(end_offsets))
    is_replaced_since = versions and versions[0].timestamp > topic.row.named_at
    return versions, 0 if is_replaced_since else max(0, sum(end_offsets) - sum(initial_start_offsets(topic.row)))


def _current_end_offsets(topic: TableSource) -> tuple[str, list[int]]:
    """Returns the ID of the table's current topic and its end offsets. The list is empty if a segment is damaged."""
    try:
        try:
            topic.refresh()
            offsets = topic.offsets()
        except TopicDeleted:  # the handle of a replaced topic still lists its table
            topic = topic.pinned(next((version.topic_id for version in topic._log.versions(1, ANY_VERSION)), None))
            offsets = topic.offsets()
    except DamagedSegment:
        offsets = []
    return topic.id, [bounds.end for bounds in offsets]


def warn_of_newer_records(name: str, records: int) -> None:
    if records:
        _log.warning(
            "topic %r has %s after its newest version, which a restore of that version would remove; to give them a "
            "version, list the versions with permission to write to the topic",
            name,
            counted(records, "record"),
        )
