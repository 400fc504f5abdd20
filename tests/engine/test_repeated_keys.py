"""The search for a repeated key agrees with a set, whether or not its keys fit in one buffer."""

import random
import tempfile

import pyarrow as pa
import pytest

from jjq.plans import repeated_keys


@pytest.mark.parametrize("seed", range(12))
def test_search_agrees_with_a_set(monkeypatch, tmp_path, seed):
    draw = random.Random(seed)
    monkeypatch.setattr(repeated_keys, "_BUFFER_BYTES", [200, 2000, 1 << 20][seed % 3])
    monkeypatch.setattr(repeated_keys, "_BUCKETS", 7)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    keys = [b"", *(b"%d" % number for number in range(draw.randrange(600)))]
    repeated_key = draw.choice(keys) if seed % 2 else None
    keys += [] if repeated_key is None else [repeated_key]
    draw.shuffle(keys)
    column = pa.array(keys, pa.binary())
    chunks = [column.slice(start, 25) for start in range(0, len(keys), 25)]
    assert repeated_keys.find_repeated_key(chunks) == repeated_key
    assert not list(tmp_path.iterdir())


def test_no_keys_have_no_repeat():
    assert repeated_keys.find_repeated_key([]) is None


def test_only_one_buffer_or_bucket_is_compared_at_a_time(monkeypatch):
    monkeypatch.setattr(repeated_keys, "_BUFFER_BYTES", 10_000)
    sizes = []
    find_in_memory = repeated_keys._find_in_memory
    monkeypatch.setattr(repeated_keys, "_find_in_memory", lambda keys: sizes.append(len(keys)) or find_in_memory(keys))
    chunks = (pa.array([b"%06d" % number for number in range(start, start + 500)]) for start in range(0, 10_000, 500))
    assert repeated_keys.find_repeated_key(chunks) is None
    assert max(sizes) == 1000
