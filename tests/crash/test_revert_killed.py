"""A process may die at any write while a revert copies a base, sealed segments and unsealed records."""

import itertools

import pytest

import jjq
from jjq.engine.maintenance.run import Maintenance
from jjq.storage.upkeep import STAGED_US
from tests.support.cold import maintain
from tests.support.crashes import copy_store, dies
from tests.support.reverts import STATES, replace_all_rows
from tests.support.stores import assert_intact
from tests.support.tiers import by_tier
from tests.support.versions import rebuild

MISTAKE = [{"other": "mistake"}]


def rows(store):
    return store.topic("t").read().read_all().to_pylist()


@pytest.mark.slow
def test_killed_revert_changes_nothing_or_everything_and_leaves_no_files(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        history = STATES["sequenced base"](store)
        history.write(12, sealed=False)
        original_rows = rows(store)
        answers = history.answers()
        replace_all_rows(store)
    for number in itertools.count(1, by_tier(default=11, full=1)):
        path = copy_store(tmp_path / "store", tmp_path / str(number))

        def revert(path=path):
            with jjq.open(path, maintenance=False) as store:
                store.revert_topic("t")

        died = dies(revert, number, 0.5)
        with rebuild(copy_store(path, tmp_path / f"{number}-rebuilt")) as store:
            if "t" in [topic.name for topic in store.topics()]:  # a rebuild within the swap may give other names
                assert rows(store) == original_rows or (died and rows(store) == MISTAKE), number
        with jjq.open(path, maintenance=False) as history.store:
            store = history.store
            if died and rows(store) == MISTAKE:
                store.revert_topic("t")
            assert history.answers() == answers, number
            with Maintenance(store.context, now=store.backend.now_us() + 2 * STAGED_US, grace_us=0) as later:
                later.run()
            maintain(store)
            assert_intact(store)
            assert {file.parts[-3] for file in path.glob("topics/*/*/*.arrow*")} == {store.topic("t").id}, number
        if not died:
            assert number > 20
            return
