"""Values that do and do not compress, and measurements of a store's files."""

import random
from pathlib import Path

import pyarrow as pa

from jjq.engine.maintenance.run import Maintenance
from tests.support.stores import roll


def repetitive(count, size=1000):
    """Distinct values that shrink about a hundredfold."""
    return [(b"%d" % number).ljust(size, b".") for number in range(count)]


def noise(count, size=1000, seed=0):
    chance = random.Random(seed)
    return [chance.randbytes(size) for _ in range(count)]


def commit(store, name, **columns):
    """Commit rows as staged files, and return those."""
    with store.stage() as stage:
        stage.write(name, pa.table(columns))
        staged = stage.finish()
    store.commit(staged)
    return staged


def push_and_roll(store, name, records):
    store.topic(name).push_many(records)
    roll(store, name)


def maintain_after(store, seconds):
    """Run maintenance with the default grace periods, as if some time had passed."""
    with Maintenance(store.context, now=store.context.now_us() + seconds * 1_000_000) as work:
        work.run()
    store.context.release_removed_files()
    assert not work.report.busy
    assert work.report.errors == []


def du(directory):
    found = [path.lstat() for path in [Path(directory), *Path(directory).rglob("*")]]
    return sum({status.st_ino: status.st_blocks * 512 for status in found}.values())
