"""Finishes the leased records that the topic no longer has."""

import contextlib
from collections.abc import Mapping

from jjq.api.topic import Topic
from jjq.catalog.channel_requests import ChannelRequests
from jjq.catalog.channels import ChannelState
from jjq.catalog.leases import Lease, LeaseBitmap
from jjq.engine.bases import BaseReplaced, base_snapshots_of, find_missing_offset, may_have_bases


def finish_removed(
    topic: Topic,
    requests: ChannelRequests,
    state: ChannelState,
    partition: int,
    leases_by_offset: Mapping[int, Lease],
    now: int,
) -> int:
    """Finishes removed records of one partition, and returns how many of them count as lost.

    A record that was only replaced is no loss, because the channel gets the record that replaced it.
    """
    replaced_offsets = _find_replaced_range(topic, partition)
    lost_bitmaps: dict[int, LeaseBitmap] = {}
    replaced_bitmaps: dict[int, LeaseBitmap] = {}
    for offset, lease in leases_by_offset.items():
        bitmaps = replaced_bitmaps if offset in replaced_offsets else lost_bitmaps
        bitmap = bitmaps.setdefault(lease.id, LeaseBitmap(lease.id, lease.attempts, partition, lease.start, 0))
        bitmap.bits |= 1 << (offset - lease.start)
    if replaced_bitmaps:
        requests.finish_removed(state, list(replaced_bitmaps.values()), now, is_loss=False)
    if lost_bitmaps:
        requests.finish_removed(state, list(lost_bitmaps.values()), now, is_loss=True)
    return sum(bitmap.bits.bit_count() for bitmap in lost_bitmaps.values())


def _find_replaced_range(topic: Topic, partition: int) -> range:
    """Returns the offsets at which every gap in the partition's base is a replaced record; see `engine/bases.py`."""
    while may_have_bases(topic) and (base_snapshot := base_snapshots_of(topic, [partition]).get(partition)):
        with contextlib.suppress(BaseReplaced):
            missing_offset = find_missing_offset(topic, base_snapshot, base_snapshot.start)
            return range(base_snapshot.start if missing_offset is None else missing_offset + 1, base_snapshot.end)
    return range(0)
