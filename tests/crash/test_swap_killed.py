"""A process may die at any write while it replaces, reverts or renames a topic, and the catalog may be lost as well."""

import itertools

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.engine.maintenance.run import Maintenance
from jjq.storage.upkeep import STAGED_US
from tests.support.cold import maintain, values
from tests.support.crashes import copy_store, dies
from tests.support.stores import assert_intact
from tests.support.tiers import by_tier
from tests.support.versions import rebuild


def replace(store, value=b"third"):
    draft = store.draft_topic("t")
    draft.push(value)
    store.swap_topic(draft)


def contents(store):
    return {each.name: values(each) for each in store.topics()}


CHANGES = {  # with the contents afterwards, and those after a revert
    "replace": (replace, {"t": [b"third"]}, [b"second"]),
    "revert": (lambda store: store.revert_topic("t"), {"t": [b"first"]}, [b"second"]),
    "rename": (lambda store: store.rename_topic("t", "u"), {"u": [b"second"]}, [b"first"]),
}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", CHANGES)
def test_a_change_of_names_happens_entirely_or_not_at_all(tmp_path, kind):
    (change, after, kept), before = CHANGES[kind], {"t": [b"second"]}
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        replace(store, b"first")
        replace(store, b"second")
    for number in itertools.count(1, by_tier(default=11, full=1)):
        path = copy_store(tmp_path / "store", tmp_path / str(number))

        def work(path=path):
            with jjq.open(path, maintenance=False) as store:
                change(store)

        died = dies(work, number, 0.5)
        with rebuild(copy_store(path, tmp_path / f"{number}-rebuilt")) as store:
            rebuilt = contents(store)
        with jjq.open(path, maintenance=False) as store:
            found = contents(store)
            assert found == after or (died and found == before), number
            [(name, current)] = found.items()
            assert current in rebuilt.values() if died else rebuilt == after, number
            assert {n: each for n, each in rebuilt.items() if not n.startswith("recovered-")} in (before, found), number
            assert values(store.revert_topic(name)) == (kept if found == after else [b"first"]), number
            with Maintenance(store.context, now=store.backend.now_us() + 2 * STAGED_US, grace_us=0) as later:
                later.run()
            maintain(store)
            assert_intact(store)
            assert {each.parts[-3] for each in path.glob("topics/*/*/*.arrow*")} == {store.topic(name).id}, number
        if not died:
            assert number > 5
            return


@pytest.mark.slow
def test_a_rebuilt_catalog_keeps_hidden_topics_but_no_refused_commit(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        replace(store, b"first")
        with store.stage() as stage:
            stage.write("t", pa.table({"value": [b"refused"]}))
            staged = stage.finish()
        replace(store, b"second")
        store.draft_topic("t").push(b"unfinished")
        with pytest.raises(jjq.TopicDeleted):
            store.commit(staged)
    with rebuild(tmp_path) as store:
        assert contents(store) == {"t": [b"second"]}
        assert values(store.revert_topic("t")) == [b"first"]


def test_a_catalog_backup_from_before_a_swap_does_not_undo_it(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        replace(store, b"first")
        store.create_namespace("sales")
        store.create_subscriber("t", "s")
        store.channel("t", "c", create=True).close()
        maintain(store)
        store.delete_subscriber("s")
        store.delete_channel("t", "c")
        replace(store, b"second")
    for file in tmp_path.glob("catalog.db*"):
        file.unlink()
    recovery.repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        assert (contents(store), store.namespaces()) == ({"t": [b"second"]}, ["sales"])
        assert values(store.revert_topic("t")) == [b"first"]
        assert store.subscribers() == store.channels() == []
