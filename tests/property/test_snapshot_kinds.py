"""Bitmap snapshots, full snapshots and the bare log give the same answers after the same generated history."""

import contextlib
import random
from collections import Counter
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.engine.change_feed import earlier_records
from jjq.engine.maintenance import run as maintenance
from jjq.engine.maintenance import snapshot_rules
from jjq.model import BitmapSnapshot
from jjq.storage import batch_size
from tests.support.stores import assert_intact
from tests.support.tables import pass_history, small_bitmaps, snapshot_paths, spilling

KEYS = 40
METADATA = ["_partition", "_offset", "_key", "_headers"]
# What makes maintenance build each kind.
RULES = {
    "bitmap": {"_MIN_CURRENT_SHARE": 0.3},
    "full": {"allows_bitmaps": lambda topic: False},
    "bare": {"MIN_TAIL_ROWS": 1 << 60},
}
STEPS = {
    "write": 8,
    "maintain": 8,
    "add_column": 2,
    "optimize": 2,
    "damage_caches": 1,
    "restore": 1,
    "empty": 0.5,
    "move_base": 0.5,
    "vacuum": 0.5,
}


class History:
    """Applies the steps of one seed to a store. `ends` has the end offsets after each write."""

    def __init__(self, path, seed, key_type, sequence_by):
        self.path = path
        self.random = random.Random(seed)
        self.key_type = key_type
        self.store = jjq.open(path, maintenance=False)
        schema = {"id": key_type, "n": pa.int16()}
        self.store.create_topic("t", schema=schema, key="id", sequence_by=sequence_by, partitions=2, sync="none")
        self.ends = []

    @property
    def topic(self):
        return self.store.topic("t")

    def new_rows(self):
        keys = self.random.sample(range(KEYS), self.random.randint(1, KEYS))
        return [
            {"id": self.key_type(key), "n": self.random.randrange(100), "_deleted": self.random.random() < 0.15}
            for key in keys
        ]

    def write(self):
        rows = self.new_rows()
        headers = [{"h": str(row["n"])} for row in rows]
        self.topic.push_many(rows, headers=headers, atomic=self.random.random() < 0.3)
        self.ends.append(self.topic.resolve("latest"))

    def add_column(self):
        rows = [row | {f"c{len(self.ends)}": "new"} for row in self.new_rows()]
        self.topic.push_table(pa.Table.from_pylist(rows), merge_schema=True)
        self.ends.append(self.topic.resolve("latest"))

    def maintain(self):
        assert self.store.maintain(grace_us=self.random.choice([0, None])).errors == []

    def optimize(self):
        assert maintenance.maintain(self.store.context, grace_us=0, optimized_id=self.topic.id).errors == []

    def damage_caches(self):
        cache_ids = {snapshot.uuid for snapshot in self.topic.table_snapshots() if not snapshot.is_base}
        paths = [path for path in snapshot_paths(self.store) if path.stem in cache_ids]
        share = self.random.random()
        self.store.close()
        for path in paths:
            data = bytearray(path.read_bytes())
            data[int(share * len(data))] ^= 0x10
            path.write_bytes(data)
        self.store = jjq.open(self.path, maintenance=False)

    def restore(self):
        if self.ends:
            self.store.restore_topic("t", self.random.choice(self.ends))
            self.ends = []

    def empty(self):
        self.topic.empty()
        self.ends = []

    def move_base(self):
        pass_history(self.store)
        self.ends = []

    def vacuum(self):
        self.store.vacuum("t", 0)
        self.ends = []

    def answers(self):
        topic = self.topic
        keys = [self.key_type(key) for key in range(KEYS + 1)]
        answers = {
            "table": topic.table(metadata=METADATA),
            "column": topic.table(columns=["n"]),
            "lookup": topic.get_many(keys, metadata=METADATA),
            "filter": topic.table(where="n < 10 OR n > 95"),
            "nulls": topic.table(where=f"{topic.schema.names[-1]} IS NULL"),
        }
        if self.ends:
            middle = self.random.choice(self.ends)
            answers["past"] = topic.table(middle, metadata=METADATA)
            answers["since"] = topic.table(start=middle, metadata=METADATA)
            answers["feed"] = topic.change_feed(middle, columns=["id", "n"], metadata=METADATA[:2]).read_all()
        return {name: rows.to_pylist() for name, rows in answers.items()}


def replay(path, kind, seed, key_type, sequence_by):
    """Returns the answers after each step, and how many snapshots of each class they could use."""
    steps = ["write", "maintain", *random.Random(seed).choices(list(STEPS), list(STEPS.values()), k=14)]
    answers = []
    classes = Counter()
    history = History(path, seed, key_type, sequence_by)
    try:
        with mock.patch.multiple(snapshot_rules, **RULES[kind]):
            for step in steps:
                getattr(history, step)()
                classes.update(type(snapshot) for snapshot in history.topic.table_snapshots() if not snapshot.is_base)
                answers.append((step, history.answers()))
            assert_intact(history.store)
    finally:
        history.store.close()
    return answers, classes


@pytest.mark.sampled(2, fast=1)
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("sequence_by", [None, "n"])
@pytest.mark.parametrize("key_type", [int, str])
def test_all_kinds_give_the_same_answers(tmp_path, key_type, sequence_by, seed):
    with (
        small_bitmaps(),
        mock.patch.object(batch_size, "COMPRESSED_ROWS", 4),
        mock.patch.object(earlier_records, "_LOOKUP_ROWS", 0 if seed % 2 else 300),
        spilling() if seed % 5 == 0 else contextlib.nullcontext(),
    ):
        results = {kind: replay(tmp_path / kind, kind, seed, key_type, sequence_by) for kind in RULES}
    bitmap_answers, bitmap_classes = results["bitmap"]
    full_answers, full_classes = results["full"]
    bare_answers, bare_classes = results["bare"]
    assert bitmap_answers == bare_answers
    assert full_answers == bare_answers
    assert (full_classes[BitmapSnapshot], bare_classes.total()) == (0, 0)
    assert bool(bitmap_classes[BitmapSnapshot]) or not full_classes
