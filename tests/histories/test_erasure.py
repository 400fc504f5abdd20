"""Histories that leave many copies of the rows, all of which a vacuum must find. `test_random.py` checks erasure too."""

import random

import pytest

from tests.histories.erasure import check_erasure
from tests.histories.history import History
from tests.histories.rows import KEYED, SHAPES, TYPED
from tests.histories.running import Mix, run_mix, run_script
from tests.support.tiers import by_soak

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
LOADS = ["push_many", "push_file", "push_atomically", "load_day", "load_shared_day", "delete_day", "maintain", "repair"]
OTHERS = [
    *("overwrite", "swap", "revert", "bookmark restore", "trim", "empty", "redact", "erase_replaced", "vacuum"),
    *("rename_and_back", "rename_into_place", "recreate", "delete_keys", "commit_stage"),
]


@pytest.mark.crash
@pytest.mark.sampled(1)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("storage", ["directory", "cold", "postgres"])
@pytest.mark.parametrize("number", range(by_soak(default=1, long=30)))
def test_vacuum_after_kills_and_parallel_loads_leaves_no_old_value(
    processes, sites, pytestconfig, storage, shape, number
):
    """It does not judge the reads, because a database may finish a statement after its client has died."""
    seed = f"{storage} {shape} {pytestconfig.option.sample_seed} {number}"
    draw = random.Random(seed)
    settings = {"partitions": draw.choice([1, 3]), "has_history": shape != KEYED and draw.random() < 0.3}
    site = sites(storage.replace("cold", "directory"), shape=shape, is_cold=storage == "cold", **settings)
    operations = [*LOADS, *" ".join(draw.sample(OTHERS, 3)).split()]
    mix = Mix(seed, operations, [], rounds=1, rest=1, has_kills=True)
    print(site, mix, sep="\n")
    check_erasure(site, run_mix(processes, site, mix))


def test_check_finds_a_compressed_copy_of_a_deleted_row(sites):
    site = sites("directory", shape=TYPED, partitions=1)
    run_script(site, [], "0 push_atomically push_atomically maintain")
    store = site.folder / "store"
    (store / "stray").write_bytes(next(store.rglob("*.arrow")).read_bytes())
    with pytest.raises(AssertionError, match="stray"):
        check_erasure(site, History([]))
