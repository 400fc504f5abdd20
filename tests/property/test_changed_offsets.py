"""The blocks of a correction's bitmaps agree with plain sets of offsets."""

import bisect
import itertools
import random

import pyarrow as pa
import pytest

import jjq
from jjq.format import changed_offsets
from jjq.format.changed_offsets import ChangedBlock, OffsetChanges, build_blocks, group_by_size, removed_later_counts

FIRST = 1 << 40
END = FIRST + 200


def changes_of(partition, offsets, removed_offsets):
    is_removed = [offset in removed_offsets for offset in offsets]
    return OffsetChanges(partition, pa.array(offsets, pa.int64()), pa.array(is_removed, pa.bool_()))


@pytest.mark.parametrize("seed", range(20))
def test_blocks_agree_with_sets(seed, monkeypatch):
    monkeypatch.setattr(changed_offsets, "MAX_BLOCK_OFFSETS", 37)
    draw = random.Random(seed)
    removed, updated, slice_ends, changes = {}, {}, {}, []
    for partition in range(3):
        offsets = sorted(draw.sample(range(FIRST, END), draw.choice([1, 5, 100, 200])))
        removed[partition] = set(draw.sample(offsets, draw.choice([0, len(offsets) // 2, len(offsets)])))
        updated[partition] = set(offsets) - removed[partition]
        slice_ends[partition] = [*sorted(draw.sample(range(FIRST + 1, END), 3)), END]
        cuts = [0, *sorted(draw.choices(range(len(offsets)), k=6)), len(offsets)]
        changes += [changes_of(partition, offsets[a:b], removed[partition]) for a, b in itertools.pairwise(cuts)]

    blocks = list(build_blocks(changes, slice_ends))

    ranges = [block.range for block in blocks]
    assert sum(bounds.removed for bounds in ranges) == sum(map(len, removed.values()))
    assert sum(bounds.updated for bounds in ranges) == sum(map(len, updated.values()))
    assert all(a.partition < b.partition or a.end <= b.start for a, b in itertools.pairwise(ranges))
    for block, removed_later in zip(blocks, removed_later_counts(ranges), strict=True):
        block.check()
        partition, start, end, _, _ = block.range
        assert bisect.bisect_right(slice_ends[partition], start) == bisect.bisect_left(slice_ends[partition], end)
        own_removed = removed[partition] & set(range(start, end))
        own_updated = updated[partition] & set(range(start, end))
        assert [offsets.to_pylist() for offsets in block.offsets()] == [sorted(own_removed), sorted(own_updated)]
        for _ in range(10):
            low, high = sorted(draw.choices(range(start - 20, end + 20), k=2))
            expected = [[offset in own for offset in range(low, high)] for own in (own_removed, own_updated)]
            assert [mask.to_pylist() for mask in block.masks(low, high)] == expected
            assert block.removed_after(low) == sum(offset > low for offset in own_removed)
        new_offsets = pa.arange(*block.range.successor_bounds(removed_later)).filter(block.successor_mask())
        assert new_offsets.to_pylist() == [
            offset + sum(other > offset for other in removed[partition]) for offset in sorted(own_updated)
        ]


@pytest.mark.slow
def test_scattered_tenth_takes_less_than_a_bit_for_each_row():
    offsets = pa.array(sorted(random.Random(1).sample(range(1_000_000), 100_000)))
    batches = (OffsetChanges(0, offsets[n : n + 1000], pa.repeat(True, 1000)) for n in range(0, 100_000, 1000))
    blocks = list(build_blocks(batches, {}))
    assert len(blocks) == 4
    assert sum(len(block.removed_bits) + len(block.updated_bits) for block in blocks) < 70_000
    assert [len(group) for group in group_by_size(blocks, 40_000)] == [2, 2]


def test_one_row_takes_a_few_bytes():
    (block,) = build_blocks([changes_of(0, [99_999_999], {99_999_999})], {0: [100_000_000]})
    assert block.range == (0, 99_999_999, 100_000_000, 1, 0)
    assert len(block.removed_bits) + len(block.updated_bits) < 16


def test_damaged_bitmap_is_a_loss():
    block = ChangedBlock.of(*changes_of(0, [0, 9, 20], {0, 9, 20}))
    flipped_bits = block.removed_bits[:-2] + bytes([block.removed_bits[-2] ^ 1]) + block.removed_bits[-1:]
    for bits in (b"", b"text", block.removed_bits[:-1], flipped_bits):
        with pytest.raises(jjq.DataLoss):
            block._replace(removed_bits=bits).masks()
