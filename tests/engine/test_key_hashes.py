"""Hashing keys in bulk gives the values of the plain call, and jjq works without NumPy."""

import random
import tracemalloc

import pyarrow as pa
import pytest
from crc32c import crc32c

from jjq.access.partitioning import partition_of_each
from jjq.format import bulk_hashes, key_hashes
from jjq.format.key_hashes import hash_keys
from tests.compat.harness import run_python


def plain_hashes(keys):
    return [crc32c(key or b"") for key in keys.to_pylist()]


def random_keys(draw, count, lengths, null_share=0.0):
    return [None if draw.random() < null_share else draw.randbytes(draw.randint(*lengths)) for _ in range(count)]


@pytest.mark.parametrize("kind", [pa.binary(), pa.large_binary()], ids=str)
@pytest.mark.parametrize("null_share", [0, 0.1, 1])
@pytest.mark.parametrize("lengths", [(0, 0), (1, 1), (0, 3), (5, 8), (36, 36), (40, 40), (0, 40), (39, 41), (0, 300)])
def test_hashes_agree_with_the_plain_call(monkeypatch, kind, null_share, lengths):
    monkeypatch.setattr(key_hashes, "_BATCH_KEYS", 3000)
    keys = pa.array(random_keys(random.Random(1), 4000, lengths, null_share), kind)
    chunked_keys = pa.chunked_array([keys[:5], keys[:0], keys[700:]])
    for variant in (keys, keys[3:3900], keys[:1], keys[9:9], chunked_keys, pa.chunked_array([], kind)):
        hashes = hash_keys(variant)
        assert hashes.type == pa.uint32()
        assert hashes.to_pylist() == plain_hashes(variant)


def test_bytes_under_a_null_are_ignored():
    keys = pa.array([b"key"] * 1000)
    validity = pa.array([True, False] * 500).buffers()[1]
    keys = pa.Array.from_buffers(pa.binary(), len(keys), [validity, *keys.buffers()[1:]])
    assert hash_keys(keys).to_pylist() == [crc32c(b"key"), crc32c(b"")] * 500


@pytest.mark.parametrize(
    ("count", "length", "is_bulk"),
    [(511, 1, False), (512, 8, True), (2000, 36, False), (4096, 36, True), (9000, 41, False)],
)
def test_only_large_batches_of_short_keys_are_hashed_in_bulk(monkeypatch, count, length, is_bulk):
    plain_keys = []
    monkeypatch.setattr(key_hashes, "crc32c", lambda key: plain_keys.append(key) or 0)
    hash_keys(pa.array([b"k" * length] * count))
    assert len(plain_keys) == (0 if is_bulk else count)


@pytest.mark.slow
@pytest.mark.parametrize("lengths", [(1, 8), (50, 50)])
def test_memory_beyond_the_result_is_bounded(monkeypatch, lengths):
    monkeypatch.setattr(key_hashes, "_BATCH_KEYS", 1000)
    keys = pa.concat_arrays([pa.array(random_keys(random.Random(1), 1000, lengths))] * 100)
    assert bulk_hashes.hash_short_keys(pa.array([b""])) == bytes(4)  # the tables are built before the measurement
    tracemalloc.start()
    try:
        hashes = hash_keys(keys)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * hashes.nbytes


@pytest.mark.parametrize("null_share", [0, 0.1, 1])
@pytest.mark.parametrize("distinct_count", [1, 50, 6000])
@pytest.mark.parametrize("max_length", [12, 60])
def test_routing_agrees_with_the_plain_call(distinct_count, null_share, max_length):
    draw = random.Random(1)
    keys = random_keys(draw, distinct_count, (0, max_length), null_share) * (6000 // distinct_count)
    expected = [5 if key is None else crc32c(key) % 7 for key in keys]
    assert partition_of_each(pa.array(keys, pa.binary()), 7, 5).to_pylist() == expected
    assert partition_of_each(pa.array([], pa.binary()), 7, 5).to_pylist() == []


SINGLE_PUSH = """
import sys
import jjq
with jjq.open(sys.argv[1], maintenance=False) as store:
    store.create_topic("raw", partitions=3).push(b"value", key=b"key")
    store.create_topic("keyed", schema={"id": int}, key="id", partitions=3).push({"id": 1})
assert "jjq.format.bulk_hashes" not in sys.modules
"""
WITHOUT_NUMPY = f"""
import sys
sys.modules.update(numpy=None, pandas=None)  # makes their imports fail
{SINGLE_PUSH}
import pyarrow as pa
from jjq.format.key_hashes import hash_keys
assert hash_keys(pa.array([b"123456789"] * 5000)).to_pylist() == [0xE3069283] * 5000
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [SINGLE_PUSH, WITHOUT_NUMPY], ids=["installed", "missing"])
def test_import_and_single_pushes_do_not_use_numpy(tmp_path, program):
    assert run_python("-c", program + "print('done')", str(tmp_path)).strip() == "done"
