"""The memory of a merge does not depend on the values of its keys, and grouping them changes no result."""

import random
import subprocess
import sys

import numpy as np
import pyarrow as pa
import pytest

from jjq.scans import latest
from tests.bench.memory import ROOT
from tests.support.tables import eager_snapshots, scanned  # noqa: F401

METADATA = ["_partition", "_offset", "_key"]
KEYS_BY_KIND = {
    "thousands": lambda numbers: numbers * 1000,
    "powers of two": lambda numbers: numbers << 32,
    "random": lambda numbers: np.random.default_rng(0).integers(-(2**63), 2**63, len(numbers)),
}


@pytest.mark.parametrize("has_sequence", [False, True])
@pytest.mark.parametrize("kind", KEYS_BY_KIND)
def test_grouped_integers_have_the_same_winners(monkeypatch, kind, has_sequence):
    generator = np.random.default_rng(1)
    keys = generator.choice(KEYS_BY_KIND[kind](np.arange(-500, 500)), 3000)
    columns = [keys, np.arange(3000), *([generator.integers(0, 3, 3000)] if has_sequence else [])]
    changes = [tuple(pa.array(column[start : start + 1000]) for column in columns) for start in (0, 1000, 2000)]

    def winners():
        return sorted(zip(*(column.to_pylist() for column in latest.deduplicate_changes(changes)), strict=True))

    expected = winners()
    monkeypatch.setattr(latest, "MAX_HASHED_INTEGERS", 0)
    assert winners() == expected


@pytest.mark.slow
@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.parametrize("key_type", [pa.int8(), pa.uint32(), pa.int64()], ids=str)
def test_grouped_merges_match_the_log(store, monkeypatch, key_type):
    monkeypatch.setattr(latest, "MAX_HASHED_INTEGERS", 0)
    topic = store.create_topic("t", schema=pa.schema({"id": key_type, "n": pa.int64()}), key="id", sync="none")
    chance = random.Random(0)
    low = -(2 ** (key_type.bit_width - 1)) if pa.types.is_signed_integer(key_type) else 0
    keys = [low + chance.getrandbits(key_type.bit_width) for _ in range(40)]
    for count in (40, 30, 1, 30):
        topic.push_many([{"id": chance.choice(keys), "n": n, "_deleted": n % 4 == 3} for n in range(count)])
        expected = scanned(topic, METADATA)
        assert topic.table(metadata=METADATA).to_pylist() == expected
        store.maintain()
        assert topic.table(metadata=METADATA).to_pylist() == expected
    assert topic.table_snapshots()


def find_many_winners(kind):
    """Finds the winners among 5.5 million keys, of which the first repeat just enough to stay within the limit."""
    numbers = np.arange(5_500_000)
    numbers[:1_400_000:8] += 1
    all_keys = numbers if kind == "short text" else KEYS_BY_KIND[kind](numbers)

    def changes():
        for start in range(0, len(numbers), 50_000):
            keys = pa.array(all_keys[start : start + 50_000])
            if kind == "short text":
                keys = keys.cast(pa.string()).cast(pa.large_binary())
            yield keys, pa.arange(start, start + 50_000)

    max_bytes = latest.MAX_WINNER_BYTES * (1 if kind == "short text" else 2)
    assert latest.size_of(latest.find_winners(changes(), max_bytes)) > max_bytes


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", [*KEYS_BY_KIND, "short text"])
def test_finding_winners_takes_bounded_memory(kind):
    """Arrow's pool reports only the peak of a whole process, so each case has its own."""
    peak_bytes = int(subprocess.check_output([sys.executable, "-m", __name__, kind], cwd=ROOT))
    assert peak_bytes < 400 << 20


if __name__ == "__main__":
    find_many_winners(sys.argv[1])
    print(pa.default_memory_pool().max_memory())
