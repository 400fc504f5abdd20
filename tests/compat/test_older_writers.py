"""Stored states that only an earlier release writes, and that no fixture has. The release's code only prepares them."""

import contextlib

import pytest

import jjq
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_3, V0_4, V0_6, V0_10
from tests.readers.model import moment
from tests.support.cold import maintain, values
from tests.support.continued_topics import create, rows, stored
from tests.support.stores import assert_intact
from tests.support.tables import eager_snapshots

__all__ = ["eager_snapshots"]

pytestmark = pytest.mark.slow


def write_with(release, location, *statements):
    """Run statements on the release, with `store` open."""
    lines = ["import sys, jjq, pyarrow as pa", "with jjq.open(sys.argv[1], maintenance=False) as store:"]
    with with_earlier_format(location) if (location / "jjq.json").exists() else contextlib.nullcontext():
        release.python("-c", "\n".join([*lines, *(f"    {statement}" for statement in statements)]), location)


def test_table_of_a_released_pipe_keeps_its_types_until_it_is_rebuilt(tmp_path):
    write_with(
        V0_4,
        tmp_path,
        """store.create_topic("orders").push('{"x": 0, "l": [], "o": {}}')""",
        "store.create_pipe('orders', 'table')",
        "store.run_pipes()",
    )
    with jjq.open(tmp_path, maintenance=False) as store:
        store.alter_pipe("table", on_error="rescue")
        store.topic("orders").push_many(['{"x": 0.5, "l": [1], "o": {"n": 2}}', '{"l": true}'])
        assert store.run_pipes()[0].rescued == 2
        types = [str(column_type) for column_type in store.topic("table").schema.types[:3]]
        assert types == ["decimal128(21, 2)", "list<item: string>", "map<string, string>"]
        store.rebuild_pipe("table", wait=False)
        store.run_pipes()
        rebuilt_rows = store.topic("table").read(columns=["x", "l", "o"]).read_all().to_pylist()
        assert rebuilt_rows[1] == {"x": 0.5, "l": [1], "o": {"n": 2}}


def test_nested_filter_finds_its_rows_in_a_file_without_nested_statistics(tmp_path):
    write_with(
        V0_6,
        tmp_path,
        "rows = pa.Table.from_pylist([{'x': n, 'context': {'n': n} if n % 5 else None} for n in range(50_000)])",
        "store.create_topic('t', schema=rows.schema, compression='zstd').push_table(rows, writer_id='w', batch_id=0)",
    )
    with jjq.open(tmp_path, maintenance=False) as store:
        assert store.topic("t").read(where="context.n = 7").read_all().to_pylist() == [{"x": 7, "context": {"n": 7}}]


def test_topic_that_a_release_replaced_outlasts_the_next_replacement(tmp_path):
    write_with(V0_6, tmp_path, "store.create_topic('t').push(b'good')")
    before_overwrites = moment()
    write_with(V0_6, tmp_path, "store.overwrite_topic('t', [b'bad'])")
    with jjq.open(tmp_path, maintenance=False) as store:
        store.overwrite_topic("t", [b"worse"])
        assert values(store.restore_topic("t", before_overwrites)) == [b"good"]


@pytest.mark.exhaustive
def test_versions_that_a_release_has_dropped_stay_in_the_feed(tmp_path):
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", sync="none")
        write_with(
            V0_10,
            tmp_path,
            "topic = store.topic('t')",
            "for n in range(1, 1102): topic.push({'id': n}), topic.versions(1)",
        )
        assert topic.versions(1, up_to=50)[0].version == 0
        feed = topic.change_feed(metadata=["_commit_version"]).read_all()
        assert feed["_commit_version"].to_pylist() == feed["id"].to_pylist() == list(range(1, 1102))


def test_offsets_are_kept_if_only_some_corrections_have_recorded_their_series(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = create(store)
        topic.push_many(rows(4, 5))
        store.create_subscriber("t", "s", start="latest").close()
        for number in (3, 1):
            write_with(V0_10, tmp_path, f"store.delete_rows('t', 'n = {number}')")
            store.delete_rows("t", f"n = {number - 1}")
        assert stored(store) == [(4, 4), (5, 5)]
        assert [topic.read(offset).read_all()["n"].to_pylist() for offset in (2, 5)] == [[4, 5], [5]]
        assert_intact(store)


@pytest.mark.usefixtures("eager_snapshots")
def test_snapshots_that_a_release_has_outdated_are_ignored_and_removed(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        for name in ("plain", "emptied", "deleted"):
            store.create_topic(name, schema={"id": int}, key="id").push_many([{"id": n} for n in range(5)])
        assert maintain(store).snapshots == 3
    write_with(
        V0_3,
        tmp_path,
        "store.topic('emptied').empty()",
        "store.topic('emptied').push({'id': 99})",
        "store.topic('plain').delete(0)",
        "store.delete_topic('deleted')",
    )
    with jjq.open(tmp_path, maintenance=False) as store:
        assert [len(store.topic(name).table()) for name in ("plain", "emptied")] == [4, 1]
        maintain(store)
        topic_ids = [snapshot.topic_id for snapshot, _ in store.context.catalog.snapshots.all()]
        assert topic_ids == [store.topic("plain").id]
        assert assert_intact(store).unknown == []
