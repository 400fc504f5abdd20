"""Compressed bitmaps of the offsets that a correction removed and updated. This module does no I/O.

The offsets are those of the *replaced* topic. A record that stays moves up by the number of removed records after it in
its partition. Here, a correction removes `c` and `f`, and updates `d`:

    offset    0  1  2  3  4  5  6
    before    a  b  c  d  e  f  g     one block, for the offsets [2, 6)
    removed         1  0  0  1
    updated         0  1  0  0
    after           a  b  D  e  g     `successor_bounds` is [4, 6), and `successor_mask` is 1 0
"""

import bisect
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.errors import DataLoss, InvalidArgument

MAX_BLOCK_OFFSETS = 1 << 18  # a bitmap has at most 32 KiB before compression
_MAX_BITMAP_BYTES = MAX_BLOCK_OFFSETS // 8 + 1024  # compression can add a little
_RANGE_BYTES = 128  # an upper bound for a block's other fields in a message
_CODEC = "zstd"


class ChangedRange(NamedTuple):
    """The offsets `[start, end)` of one segment, from a changed record to another, and how many of them changed."""

    partition: int
    start: int
    end: int
    removed: int
    updated: int

    def successor_bounds(self, removed_later: int) -> tuple[int, int]:
        """Returns the successor's start and end offsets of the range's records that stay. See `removed_later_counts`."""
        return self.start + self.removed + removed_later, self.end + removed_later


class ChangedBlock(NamedTuple):
    """A range and its bitmaps, which have a bit for each of its offsets. A bitmap without a set bit has no bytes."""

    range: ChangedRange
    removed_bits: bytes
    updated_bits: bytes

    @classmethod
    def of(cls, partition: int, offsets: pa.Array, is_removed: pa.Array) -> ChangedBlock:
        """Builds the block of some ascending offsets. Those that are not removed are updated."""
        start = offsets[0].as_py()
        end = offsets[-1].as_py() + 1
        removed_offsets = offsets.filter(is_removed)
        updated_offsets = offsets.filter(pc.invert(is_removed))
        return cls(
            ChangedRange(partition, start, end, len(removed_offsets), len(updated_offsets)),
            _compress(removed_offsets, start, end),
            _compress(updated_offsets, start, end),
        )

    @classmethod
    def from_fields(cls, fields: Sequence[object]) -> ChangedBlock:
        *numbers, removed_bits, updated_bits = fields
        return cls(ChangedRange(*numbers), removed_bits, updated_bits)  # type: ignore[arg-type]

    def to_fields(self) -> list[int | bytes]:
        return [*self.range, self.removed_bits, self.updated_bits]

    def masks(self, start: int | None = None, end: int | None = None) -> tuple[pa.Array, pa.Array]:
        """Returns whether each offset of `[start, end)` was removed, and whether it was updated.

        The default is the block's range. Offsets outside it are false. Raises DataLoss if a bitmap is damaged.
        """
        removed_mask = self._decompress(self.removed_bits, self.range.removed)
        updated_mask = self._decompress(self.updated_bits, self.range.updated)
        first = 0 if start is None else start - self.range.start
        last = len(removed_mask) if end is None else end - self.range.start
        return _window(removed_mask, first, last), _window(updated_mask, first, last)

    def offsets(self) -> tuple[pa.Array, pa.Array]:
        """Returns the removed offsets and the updated offsets, ascending."""
        removed_mask, updated_mask = self.masks()
        all_offsets = pa.arange(self.range.start, self.range.end)
        return all_offsets.filter(removed_mask), all_offsets.filter(updated_mask)

    def removed_after(self, offset: int) -> int:
        """Counts the block's removed offsets that are higher than `offset`."""
        removed_mask = self._decompress(self.removed_bits, self.range.removed)
        return int(removed_mask[max(0, offset + 1 - self.range.start) :].true_count)

    def successor_mask(self) -> pa.Array:
        """Returns whether each of the successor's offsets in `ChangedRange.successor_bounds` has an updated record."""
        removed_mask, updated_mask = self.masks()
        return updated_mask.filter(pc.invert(removed_mask))

    def check(self) -> None:
        """Raises InvalidArgument unless the bitmaps agree with the range. Its numbers must not be negative."""
        _, start, end, removed, updated = self.range
        if not 0 < removed + updated <= end - start <= MAX_BLOCK_OFFSETS:
            raise InvalidArgument(f"a block must have a changed offset, and span at most {MAX_BLOCK_OFFSETS} offsets")
        bitmaps: list[tuple[object, int]] = [(self.removed_bits, removed), (self.updated_bits, updated)]
        for bits, count in bitmaps:
            if not isinstance(bits, bytes) or len(bits) > (_MAX_BITMAP_BYTES if count else 0):
                raise InvalidArgument(
                    f"a bitmap must be at most {_MAX_BITMAP_BYTES} bytes, and empty if its count is 0"
                )
        try:
            removed_mask, updated_mask = self.masks()
        except DataLoss:
            raise InvalidArgument(f"a bitmap does not match its block, {self.range}") from None
        if pc.and_(removed_mask, updated_mask).true_count:
            raise InvalidArgument(f"an offset is both removed and updated in the block {self.range}")

    def _decompress(self, bits: bytes, count: int) -> pa.Array:
        length = self.range.end - self.range.start
        if not count:
            return pa.repeat(False, length)
        try:
            buffer = pa.decompress(bits, _bytes_for(length), codec=_CODEC)
        except (pa.ArrowException, OSError) as error:
            raise self._damage_error() from error
        mask = pa.Array.from_buffers(pa.bool_(), length, [None, buffer])
        if mask.true_count != count:
            raise self._damage_error()
        return mask

    def _damage_error(self) -> DataLoss:
        return lost_bitmaps_error(self.range, "are damaged")


def lost_bitmaps_error(changed_range: ChangedRange, reason: str, **details: str) -> DataLoss:
    partition, start, end, removed, updated = changed_range
    return DataLoss(
        f"the bitmaps of a correction's rows at offsets {start} to {end - 1} of partition {partition} {reason}",
        partition=partition,
        asked=start,
        earliest=end,
        lost=removed + updated,
        **details,
    )


def _bytes_for(bit_count: int) -> int:
    return (bit_count + 7) // 8


def _compress(offsets: pa.Array, start: int, end: int) -> bytes:
    if not len(offsets):
        return b""
    length = end - start
    if len(offsets) == length:
        mask = pa.repeat(True, length)
    else:
        positions = pc.subtract(offsets, start).cast(pa.int32())
        mask = pc.inverse_permutation(positions, max_index=length - 1).is_valid()
    bits = bytearray(mask.buffers()[1][: _bytes_for(length)])
    bits[-1] &= 0xFF >> (-length % 8)  # Arrow leaves the unused bits undefined
    return bytes(pa.compress(bits, codec=_CODEC, asbytes=True))


def _window(mask: pa.Array, start: int, end: int) -> pa.Array:
    """Returns `mask[start:end]`, padded with false where the positions lie outside the mask."""
    inside = mask[max(0, start) : max(0, end)]
    if len(inside) == end - start:
        return inside
    before = max(0, min(0, end) - start)
    return pa.concat_arrays([pa.repeat(False, before), inside, pa.repeat(False, end - start - before - len(inside))])


def removed_later_counts(ranges: Sequence[ChangedRange]) -> list[int]:
    """Counts, for each of all the ordered ranges of a correction, the removed offsets in its partition's later ranges."""
    remaining_counts = Counter[int]()
    for changed_range in ranges:
        remaining_counts[changed_range.partition] += changed_range.removed
    counts = []
    for changed_range in ranges:
        remaining_counts[changed_range.partition] -= changed_range.removed
        counts.append(remaining_counts[changed_range.partition])
    return counts


class OffsetChanges(NamedTuple):
    """Ascending offsets of one partition, and whether each is removed rather than updated."""

    partition: int
    offsets: pa.Array
    is_removed: pa.Array


def build_blocks(changes: Iterable[OffsetChanges], slice_ends: Mapping[int, Sequence[int]]) -> Iterator[ChangedBlock]:
    """Yields the blocks of some changes, with the offsets of only one block in memory at a time.

    No block crosses one of its partition's `slice_ends`, which are ascending.
    """
    for _, group in itertools.groupby(_split_changes(changes, slice_ends), key=lambda numbered: numbered[0]):
        partitions, offsets, is_removed = zip(*(block_changes for _, block_changes in group), strict=True)
        yield ChangedBlock.of(partitions[0], pa.concat_arrays(offsets), pa.concat_arrays(is_removed))


def _split_changes(
    changes: Iterable[OffsetChanges], slice_ends: Mapping[int, Sequence[int]]
) -> Iterator[tuple[int, OffsetChanges]]:
    """Splits changes where a block must end, and yields each piece with the number of its block."""
    number = 0
    block_partition = None
    free_offsets = range(0)  # those that the current block can still take
    for partition, offsets, is_removed in changes:
        position = 0
        while position < len(offsets):
            first_offset = offsets[position].as_py()
            if partition != block_partition or first_offset not in free_offsets:
                number += 1
                block_partition = partition
                free_offsets = range(first_offset, _block_limit(first_offset, slice_ends.get(partition, ())))
            next_position = len(offsets)
            if offsets[-1].as_py() >= free_offsets.stop:
                next_position = bisect.bisect_left(
                    offsets, free_offsets.stop, position, key=lambda value: value.as_py()
                )
            rows = slice(position, next_position)
            yield number, OffsetChanges(partition, offsets[rows], is_removed[rows])
            free_offsets = range(offsets[next_position - 1].as_py() + 1, free_offsets.stop)
            position = next_position


def _block_limit(start: int, slice_ends: Sequence[int]) -> int:
    index = bisect.bisect_right(slice_ends, start)
    return min([start + MAX_BLOCK_OFFSETS, *slice_ends[index : index + 1]])


def group_by_size(blocks: Iterable[ChangedBlock], max_bytes: int) -> list[list[ChangedBlock]]:
    """Divides blocks into at least one group. Only a group of one block can need more than `max_bytes` in a message."""
    groups: list[list[ChangedBlock]] = [[]]
    group_bytes = 0
    for block in blocks:
        block_bytes = _RANGE_BYTES + len(block.removed_bits) + len(block.updated_bits)
        if groups[-1] and group_bytes + block_bytes > max_bytes:
            groups.append([])
            group_bytes = 0
        groups[-1].append(block)
        group_bytes += block_bytes
    return groups
