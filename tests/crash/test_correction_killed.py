"""A process may die, or the power fail, at any write of a correction that keeps segments."""

import itertools

import pyarrow as pa
import pytest

import jjq
from jjq.engine.maintenance.run import Maintenance
from jjq.plans.corrections import Correction
from jjq.storage.upkeep import STAGED_US
from jjq.system import files
from tests.crash.powercut import Chance, Recorder, after_power_cut, make
from tests.support.cold import maintain
from tests.support.crashes import copy_store, dies
from tests.support.kept_segments import contents, load
from tests.support.stores import assert_intact
from tests.support.tiers import by_tier
from tests.support.versions import rebuild


@pytest.mark.slow
def test_a_killed_correction_changes_all_or_nothing_and_leaves_no_link(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        load(store, 3)
        before = contents(store)
    for number in itertools.count(1, by_tier(default=11, full=1)):
        path = copy_store(tmp_path / "store", tmp_path / str(number))

        def work(path=path):
            with jjq.open(path, maintenance=False) as store:
                store.delete_rows("t", "day = 1 AND n = 0")

        died = dies(work, number, 0.5)
        allowed = (len(before) - 1, len(before)) if died else (len(before) - 1,)
        with rebuild(copy_store(path, tmp_path / f"{number}-rebuilt")) as store:
            assert len(contents(store)) in allowed, number
        with jjq.open(path, maintenance=False) as store:
            assert len(contents(store)) in allowed, number
            with Maintenance(store.context, now=store.backend.now_us() + 2 * STAGED_US, grace_us=0) as later:
                later.run()
            maintain(store)
            assert_intact(store)
            assert [file.stat().st_nlink for file in path.glob("topics/*/*/*.arrow")] == [1, 1, 1], number
        if not died:
            assert number > 5
            return


@pytest.mark.parametrize("has_links", [True, False])
def test_kept_segments_survive_a_power_cut_after_the_correction(tmp_path, monkeypatch, has_links):
    def refuse(*_):
        raise PermissionError

    path = tmp_path / "recorded" / "store"
    with jjq.open(path, maintenance=False) as store:
        load(store, 3)
    if not has_links:
        monkeypatch.setattr(files, "link", refuse)
    with Recorder(path.parent) as disk, jjq.open(path, maintenance=False) as store:
        store.delete_rows("t", "day = 1")
        events, expected, disk.on = list(disk.events), contents(store), False
    make(after_power_cut(events, Chance()), tmp_path / "after")
    with jjq.open(tmp_path / "after" / "store", maintenance=False) as store:
        assert contents(store) == expected
        assert_intact(store)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_consumers", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_killed_swap_keeps_the_carried_records_and_the_positions(tmp_path, has_consumers):
    def stored(store):
        table = contents(store)
        return list(zip(table["_offset"].to_pylist(), table["n"].to_pylist(), strict=True))

    def push_once(store):
        return store.topic("t").push_table(pa.table({"n": [4]}), writer_id="w", batch_id=0)

    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t", schema={"n": int}).push_many([{"n": n} for n in range(3)])
        if has_consumers:
            store.create_subscriber("t", "s", start=2)
            store.channel("t", "c", create=True, start=2)
        point = jjq.ReadPoint.of(store.topic("t"))
        store.topic("t").push({"n": 3})
        push_once(store)
        store.topic("t").push({"n": 5})
    before, after = list(enumerate(range(6))), list(enumerate([0, 2, 3, 4, 5, -1], 1))
    for number in itertools.count(1, by_tier(default=19, full=1)):
        path = copy_store(tmp_path / "store", tmp_path / str(number))

        def work(path=path):
            with jjq.open(path, maintenance=False) as store:
                correction = Correction(store, store.topic("t"), point)
                correction.overwrite([pa.table({"n": [-1]})], correction.parse("n IN (1, -1)"), None)

        died = dies(work, number, 0.5)
        allowed = (before, after) if died else (after,)
        with rebuild(copy_store(path, tmp_path / f"{number}-rebuilt")) as store:
            assert push_once(store).duplicate, number
            assert stored(store) in allowed, number
            assert_intact(store)
        with jjq.open(path, maintenance=False) as store:
            assert push_once(store).duplicate, number
            found = stored(store)
            assert found in allowed, number
            store.topic("t").push({"n": 6})
            if has_consumers:
                unread = [*(n for offset, n in found if offset >= 2), 6]
                assert [record.value["n"] for record in store.subscriber("s").poll(9)] == unread, number
                assert [got.record.value["n"] for got in store.channel("t", "c").receive(9)] == unread, number
            maintain(store)
            assert_intact(store)
        if not died:
            assert number > 5
            return
