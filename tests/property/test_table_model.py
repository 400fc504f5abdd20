"""Tables agree with a dictionary, whatever happens to their snapshots and bases."""

import contextlib
import tempfile
import threading
import time
from pathlib import Path

import pyarrow as pa
import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import jjq
from jjq import recovery
from tests.support.cold import maintain
from tests.support.crashes import dies
from tests.support.stores import assert_intact
from tests.support.tables import pass_history, small_snapshots, snapshot_paths, spilling
from tests.support.tiers import by_tier

KEYS = range(12)
CHANGES = st.lists(st.tuples(st.sampled_from(KEYS), st.integers(0, 5), st.booleans()), min_size=1, max_size=20)


class TableMachine(RuleBasedStateMachine):
    """`winners` has the winning change of each key, as a row with its position. `states` has earlier tables."""

    def __init__(self, location):
        super().__init__()
        self.stack = contextlib.ExitStack()
        self.stack.enter_context(small_snapshots())
        self.directory = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="jjq-model-")))
        self.location, self.is_local = location or self.directory / "store", location is None
        self.store = jjq.open(self.location, maintenance=False)
        self.stack.callback(lambda: self.store.close())
        if self.is_local:
            self.store.set_cold_store((self.directory / "cold").as_uri())
        self.winners, self.states, self.written, self.topic = {}, [], 0, None

    def teardown(self):
        with self.stack:
            if self.topic is not None:
                maintain(self.store)
                assert assert_intact(self.store).unknown == []
                self.store.delete_topic("t")

    @initialize(key_type=st.sampled_from([int, str]), sequenced=st.booleans(), partitions=st.integers(1, 3))
    def create(self, key_type, sequenced, partitions):
        self.key_of, self.sequenced = key_type, sequenced
        schema = {"id": key_type, "version": pa.int8(), "number": int}
        options = {"key": "id", "sequence_by": "version" if sequenced else None, "partitions": partitions}
        self.topic = self.store.create_topic("t", schema=schema, sync="none", **options)

    def rows(self, found):
        return found.select(["id", "version", "number", "_partition", "_offset"]).to_pylist()

    def table(self):
        rows = [
            {k: v for k, v in row.items() if k != "_deleted"} for row in self.winners.values() if not row["_deleted"]
        ]
        return sorted(rows, key=lambda row: (row["_partition"], row["_offset"]))

    def read(self, **options):
        return self.topic.read(latest_by_key=True, metadata=["_partition", "_offset"], **options)

    @rule(changes=CHANGES, way=st.sampled_from(["many", "staged", "wider"]))
    def write(self, changes, way):
        rows = [
            {"id": self.key_of(key), "version": version, "number": self.written + i, "_deleted": deleted}
            for i, (key, version, deleted) in enumerate(changes)
        ]
        self.written += len(rows)
        ends = self.topic.resolve("latest")
        if way == "wider":
            self.topic.push_table(
                pa.Table.from_pylist([row | {f"c{self.written}": 1} for row in rows]), merge_schema=True
            )
        else:
            self.topic.push_many(rows, atomic=way == "staged")
        for row in rows:
            partition, _ = self.topic.choose(None, str(row["id"]).encode())
            known = self.winners.get(row["id"])
            if known is None or not self.sequenced or row["version"] >= known["version"]:
                self.winners[row["id"]] = row | {"_partition": partition, "_offset": ends[partition]}
            ends[partition] += 1
        self.states.append((ends, self.table()))

    @rule(compression=st.sampled_from([None, "zstd"]), evict=st.booleans())
    def build_snapshots(self, compression, evict):
        self.store.alter_topic("t", compression=compression, local_retention_bytes=0 if evict else None)
        maintain(self.store)

    @rule()
    def drop_the_history(self):
        pass_history(self.store)
        assert self.topic.resolve("earliest") == self.topic.resolve("latest")

    @rule()
    def empty(self):
        self.topic.empty()
        self.winners, self.states = {}, []

    @rule(changes=CHANGES, drops_history=st.booleans())
    def rebuild_during_a_read(self, changes, drops_history):
        expected, reader = self.table(), self.read()
        self.write(changes, "many")
        pass_history(self.store, grace_us=None) if drops_history else maintain(self.store)
        # Records in PostgreSQL have no grace period, so a read that outlasts the history can lose them.
        with contextlib.suppress(*[jjq.DataLoss] if drops_history and not self.is_local else []):
            assert self.rows(reader.read_all()) == expected

    def reopen(self, meanwhile):
        self.store.close()
        meanwhile()
        self.store = jjq.open(self.location, maintenance=False)
        self.topic = self.store.topic("t")

    @precondition(lambda self: self.is_local)
    @rule(step=st.integers(1, 60), drops_history=st.booleans(), loses_catalog=st.booleans())
    def crash_during_maintenance(self, step, drops_history, loses_catalog):
        def work():
            with jjq.open(self.location, maintenance=False) as store:
                store.maintain(grace_us=0)

        def crash():
            dies(work, step)
            if loses_catalog:
                for file in self.location.glob("catalog*.db*"):
                    file.unlink()
                report = recovery.repair(self.location)
                assert (report.lost, report.gone) == ([], [])
                # A lost catalog forgets the uploads that were pending or dead. No read may need them.
                for location in recovery.verify(self.location).unknown:
                    if "://" in location:
                        Path.from_uri(location).unlink()

        self.store.alter_topic("t", history="1 ms" if drops_history else None)
        time.sleep(0.002)
        self.reopen(crash)
        self.store.alter_topic("t", history=None)

    @precondition(lambda self: self.is_local)
    @rule(remove=st.booleans())
    def damage_the_caches(self, remove):
        caches = {each.uuid for each in self.topic.table_snapshots() if not each.is_base}
        paths = [each for each in snapshot_paths(self.store) if each.stem in caches]

        def damage():
            for path in paths:
                data = path.read_bytes()
                path.unlink() if remove else path.write_bytes(
                    data[: len(data) // 3] + b"damage" + data[len(data) // 3 + 6 :]
                )

        self.reopen(damage)

    @rule(data=st.data())
    def read_an_earlier_state(self, data):
        if self.states:
            ends, expected = data.draw(st.sampled_from(self.states))
            bases = (each for each in self.topic.table_snapshots() if each.is_base)
            if any(each.start < ends[each.partition] < each.end for each in bases):
                with pytest.raises(jjq.DataLoss):
                    self.read(end=ends)
            else:
                assert self.rows(self.read(end=ends).read_all()) == expected

    @invariant()
    def same(self):
        if self.topic is not None:
            assert self.rows(self.read().read_all()) == self.table()
            found = self.topic.get_many(map(self.key_of, KEYS), metadata=["_partition", "_offset"])
            assert self.rows(found) == sorted(self.table(), key=lambda row: int(row["id"]))


def run(location, examples):
    options = settings(
        max_examples=examples, stateful_step_count=15, deadline=None, phases=[Phase.generate]
    )  # shrinking takes minutes
    run_state_machine_as_test(lambda: TableMachine(location), settings=options)


@pytest.mark.slow
def test_directory_with_a_cold_store():
    run(None, by_tier(default=5, full=60))


@pytest.mark.exhaustive
def test_spilled_tails_give_the_same_tables():
    with spilling():
        run(None, by_tier(default=5, full=60))


@pytest.mark.exhaustive
def test_shared_store(shared):
    run(shared.url, 8)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("backend", "history"),
    [("directory", None), ("directory", "1 ms"), pytest.param("shared", None, marks=pytest.mark.exhaustive)],
)
def test_reads_that_race_with_rebuilds_see_every_acknowledged_write(request, tmp_path, backend, history):
    location = tmp_path if backend == "directory" else request.getfixturevalue("shared").url
    with small_snapshots(), jjq.open(location, maintenance=False) as store:
        topic = store.create_topic(
            "t", schema={"id": int, "n": int}, key="id", partitions=2, history=history, sync="none"
        )
        acknowledged, reports = [0], []
        topic.push_many([{"id": key, "n": 0} for key in KEYS])

        def change():
            for n in range(1, by_tier(default=14, full=150)):
                topic.push_many([{"id": key, "n": n} for key in KEYS])
                acknowledged[0] = n
                reports.append(store.maintain(grace_us=0 if history is None else None))

        writer = threading.Thread(target=change)
        writer.start()
        try:
            while writer.is_alive():
                at_least = acknowledged[0]
                for found in (topic.table(), topic.get_many(KEYS)):
                    assert sorted(found["id"].to_pylist()) == list(KEYS)
                    assert min(found["n"].to_pylist()) >= at_least
        finally:
            writer.join()
        assert sum(each.snapshots for each in reports) >= len(reports) >= 7
        assert [error for each in reports for error in each.errors] == []
