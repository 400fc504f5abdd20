"""Sets of keys agree with Python's, whether or not their keys fit in memory."""

import random
import tempfile

import pyarrow as pa
import pytest

from jjq.format import key_sets, spill
from jjq.format.key_sets import KeyIndex, KeySet, find_repeated_key


@pytest.fixture(params=range(9))
def draw(request, monkeypatch, tmp_path):
    monkeypatch.setattr(spill, "BUFFER_BYTES", [200, 2000, 1 << 20][request.param % 3])
    monkeypatch.setattr(spill, "ROUND_BYTES", 2000)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    yield random.Random(request.param)
    assert not list(tmp_path.iterdir())


def chunks_of(keys):
    column = pa.array(keys, pa.binary())
    return [column.slice(start, 25) for start in range(0, len(keys), 25)]


def random_keys(draw):
    return [b"%d" % draw.randrange(900) for _ in range(draw.randrange(600))]


@pytest.mark.parametrize("has_repeat", [False, True])
def test_search_finds_the_repeated_key(draw, has_repeat):
    keys = [b"", *sorted(set(random_keys(draw)))]
    repeated_key = draw.choice(keys) if has_repeat else None
    keys += [repeated_key] if has_repeat else []
    draw.shuffle(keys)
    assert find_repeated_key(chunks_of(keys)) == repeated_key


def test_empty_set_has_no_key():
    assert find_repeated_key([]) is None
    assert KeyIndex(KeySet()).find_any(pa.array([b"1"])) is None
    assert not list(KeySet().select([pa.record_batch({"_key": [b"1"]})]))


def test_set_selects_rows_and_subtracts_keys(draw):
    keys = random_keys(draw)
    other_keys = random_keys(draw)
    key_set = KeySet(chunks_of(keys))
    rows = pa.table({"_key": pa.array(other_keys, pa.binary()), "number": pa.array(range(len(other_keys)), pa.int64())})
    for is_member in (True, False):
        batches = key_set.select(rows.to_batches(25), is_member=is_member)
        numbers = sorted(number for batch in batches for number in batch["number"].to_pylist())
        assert numbers == [number for number, key in enumerate(other_keys) if (key in keys) == is_member]
    difference = key_set.without(KeySet(chunks_of(other_keys)))
    assert sorted(key for chunk in difference for key in chunk.to_pylist()) == sorted(set(keys) - set(other_keys))


def test_index_finds_exactly_its_keys(draw):
    keys = set(random_keys(draw))
    index = KeyIndex(KeySet(chunks_of(list(keys))))
    missing_keys = [key for number in range(1000) if (key := b"%d" % number) not in keys] + [b"", b"\xff"]
    assert index.find_any(pa.array(missing_keys)) is None
    for key in sorted(keys)[::50]:
        assert index.find_any(pa.array([*missing_keys[::100], key])) == key


def test_only_a_few_groups_are_compared_at_a_time(monkeypatch):
    monkeypatch.setattr(spill, "BUFFER_BYTES", 10_000)
    monkeypatch.setattr(spill, "ROUND_BYTES", 10_000)
    sizes = []
    find_repeat = key_sets._find_repeat
    monkeypatch.setattr(key_sets, "_find_repeat", lambda keys: sizes.append(len(keys)) or find_repeat(keys))
    chunks = (pa.array([b"%06d" % number for number in range(start, start + 500)]) for start in range(0, 10_000, 500))
    assert find_repeated_key(chunks) is None
    assert max(sizes) <= 1000
