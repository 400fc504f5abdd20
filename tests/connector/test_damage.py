"""A Spark task that reads a damaged file raises an error or returns exactly the written rows. These tests need no JVM
and sample the flipped bits, holes and truncations; tests/crash/test_damage.py covers all of them.
"""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.errors import DamagedSegment
from tests.support.readers import batch, close_stores, values
from tests.support.stores import end_of

pytestmark = pytest.mark.embedded

WRITTEN = [b"value %d" % i for i in range(5)]
HEAD = 1024  # readers do not rely on a stream file's schema message


class File:
    """A topic's only file, and a task that was planned while the file was intact."""

    def __init__(self, store: jjq.Store, kind: str) -> None:
        topic = store.create_topic("t")
        if kind == "arrow":
            topic.push_table(pa.table({"value": WRITTEN}), writer_id="w", batch_id=0)
        else:
            topic.push_many(WRITTEN[:3])
            topic.push_many(WRITTEN[3:])
        [segment] = topic.segments()
        self.store, self.path = store, Path(segment.path)
        assert self.path.suffix == f".{kind}"
        self.whole = self.path.read_bytes()
        if kind == "arrows":
            self.whole = self.whole[: end_of(self.path)]
        self.head = HEAD if kind == "arrows" else 0
        self._planned = batch(store).partitions()

    def notices(self, content: bytes, what: str) -> bool:
        """Return whether a task reports this content as damaged. If not, it must return the written rows. The file is
        recreated, because truncating a mapped file crashes its readers.
        """
        self.path.unlink()
        self.path.write_bytes(content)
        close_stores()
        try:
            assert values(batch(self.store), self._planned) == WRITTEN, f"{what}: wrong rows were read"
        except DamagedSegment:
            return True
        return False


@pytest.fixture(params=["arrows", "arrow"])
def file(request: pytest.FixtureRequest, store: jjq.Store) -> Iterator[File]:
    found = File(store, request.param)
    yield found
    assert not found.notices(found.whole, "mended")


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_a_flipped_bit_never_gives_a_task_a_wrong_row(file: File) -> None:
    noticed = 0
    for position in range(0, len(file.whole), 13):
        flipped = bytearray(file.whole)
        flipped[position] ^= 1 << position % 8
        noticed += file.notices(bytes(flipped), f"bit {position % 8} of byte {position}")
    assert noticed > (len(file.whole) - file.head) // 13 // 2


@pytest.mark.sampled(2, fast=1)
@pytest.mark.parametrize(("size", "step"), [(64, 64), (512, 128)])
def test_task_detects_a_zeroed_range_anywhere(file: File, size: int, step: int) -> None:
    whole = file.whole
    for position in range(0, len(whole), step):
        hole = whole[:position] + bytes(min(size, len(whole) - position)) + whole[position + size :]
        noticed = file.notices(hole, f"{size} zeros at {position}")
        assert noticed or hole == whole or position < file.head, position


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_task_detects_truncation_at_any_byte(file: File) -> None:
    whole = file.whole
    for length in {*range(0, len(whole), 29), *range(len(whole) - 8, len(whole))}:
        assert file.notices(whole[:length], f"cut at {length}"), length
