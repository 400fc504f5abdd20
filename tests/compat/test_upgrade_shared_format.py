"""A shared store of an earlier release keeps its format while it is read, and its first write raises it."""

import itertools
import json
import os

import pytest

import jjq
from jjq import migration, recovery
from jjq.postgres.connection import Connection
from tests.compat.earlier_release import (
    FILL,
    assert_release_continues,
    open_in,
    read_everything,
    refusal_of,
    run_reading_commands,
)
from tests.compat.harness import RELEASES, V0_3, V0_17, V0_18, broker
from tests.support.brokers import serving
from tests.support.cold import values
from tests.support.crashes import DIED, dies

pytestmark = pytest.mark.slow

# A fixture of each earlier format, with that format. The others run only with --all.
IN_CI = {(V0_3, "keyed_shared_store"): 1, (V0_17, "packed_store"): 2, (V0_18, "table_shared_store"): 3}
FIXTURES = [
    pytest.param(
        release, name, id=f"{release}-{name}", marks=() if (release, name) in IN_CI else pytest.mark.exhaustive
    )
    for release in RELEASES
    if release <= V0_18  # the last one with an earlier format
    for name in sorted(path.name.removesuffix(".tar.xz") for path in release.recorded.glob("*.tar.xz"))
    if "shared" in name or name == "packed_store"
]


@pytest.fixture
def url(database, tmp_path):
    V0_18.python("-c", FILL, database.url, tmp_path / "data")
    return database.url


def format_of(database):
    return int(database.sql("SELECT format FROM jjq.store"))


@pytest.mark.parametrize(("release", "old_format"), [(V0_17, 2), (V0_18, 3)], ids=str)
def test_first_write_raises_the_format_and_fences_the_release(database, tmp_path, release, old_format):
    url = database.url
    release.python("-c", FILL, url, tmp_path / "data")
    with open_in(release, url) as (_, evaluate), jjq.open(url) as store:
        read_everything(store)
        assert evaluate("store.topic('log').push(b'c').offset") == "2"
        assert format_of(database) == old_format
        assert store.topic("log").push(b"d").offset == 3
        assert format_of(database) == 4
        for write in (
            "topic('log').push(b'e')",
            "delete_rows('users', 'id = 1')",
            "overwrite_topic('expiring', [b'e'])",
        ):
            assert evaluate(f"store.{write}") == "store_format"
        assert evaluate("store.context.coordinator.maintenance_lock().__enter__()") == "False"  # so it deletes nothing
        report = store.maintain()
        assert (report.errors, report.busy) == ([], False)
        assert values(store.topic("log")) == [b"a", b"b", b"c", b"d"]
    calls = [
        f"jjq.open({url!r})",
        f"jjq.open({url!r}, read_only=True)",
        f"import_module('jjq.recovery').repair({url!r})",
    ]
    assert refusal_of(release, *calls) == ["store_format"] * 3


def test_release_continues_after_reads_also_through_a_broker(url, database, tmp_path):
    with jjq.open(url) as store:
        read_everything(store)
        assert not store.context.scheduler.run_if_due(store.context)
    run_reading_commands(url, tmp_path)
    with broker(url, "--kafka-port", "0") as addresses, jjq.connect(addresses["flight"]) as store:
        read_everything(store)
    assert format_of(database) == 3
    assert_release_continues(url)


def test_writes_are_refused_while_a_broker_of_the_release_is_alive(url, database, tmp_path):
    variables = {"PYTHONPATH": V0_18.environment()["PYTHONPATH"]}
    with broker(url, "--no-http"), jjq.open(url, maintenance=False) as store:
        with serving(tmp_path / "unused", "--store", url, **variables) as earlier_broker:
            for write in (lambda: store.topic("log").push(b"c"), store.maintain, lambda: migration.upgrade(url)):
                with pytest.raises(jjq.StoreFormat) as raised:
                    write()
                assert earlier_broker.flight in raised.value.message
            assert (format_of(database), values(store.topic("log"))) == (3, [b"a", b"b"])
            earlier_broker.process.terminate()
            earlier_broker.process.wait(60)
        assert store.topic("log").push(b"c").offset == 2  # beside a broker of this release
    assert format_of(database) == 4


@pytest.mark.parametrize("write", [recovery.repair, lambda url: jjq.open(url).maintain()], ids=["repair", "maintain"])
def test_maintenance_raises_the_format(url, database, write):
    write(url)
    assert migration.upgrade(url) == (4, 4)


def test_failover_to_a_server_from_before_the_upgrade_raises_it_again(url, database):
    with jjq.open(url, maintenance=False) as store:
        store.topic("log").push(b"c")
        database.sql("UPDATE jjq.store SET format = 3, server = 'the former server'")
        store.topic("log").push(b"d")
    assert format_of(database) == 4


@pytest.mark.crash
def test_killed_upgrade_leaves_the_old_store_or_the_new_format(url, database):
    def push_until(number):
        store = jjq.open(url, maintenance=False)
        topic = store.topic("log")
        statement_numbers = itertools.count(1)
        execute = Connection.execute

        def execute_or_die(*arguments, **options):
            if next(statement_numbers) == number:
                os._exit(DIED)
            return execute(*arguments, **options)

        Connection.execute = execute_or_die  # only in the child
        topic.push(b"c")

    states = []
    for number in itertools.count(1):
        has_died = dies(lambda: push_until(number), 1 << 62)  # noqa: B023
        fence_count = int(database.sql("SELECT count(*) FROM jjq.heartbeats WHERE scope LIKE 'maintenance%'"))
        with jjq.open(url, read_only=True) as store:
            states.append((format_of(database), fence_count, len(values(store.topic("log")))))
        if not has_died:
            break
        database.sql("UPDATE jjq.store SET format = 3", "DELETE FROM jjq.heartbeats")
    assert [state for state, _ in itertools.groupby(states)] == [(3, 0, 2), (4, 2, 2), (4, 2, 3)]


def test_migration_and_its_undo_have_the_new_format(database, tmp_path):
    path = tmp_path / "store"
    V0_18.python("-c", FILL, path)
    migration.migrate(path, database.url, data=tmp_path / "data")
    (path / "jjq.json.original").replace(path / "jjq.json")
    assert (format_of(database), json.loads((path / "jjq.json").read_text())["format"]) == (4, 4)


def test_migration_that_the_release_began_ends_with_the_new_format(database, tmp_path):
    path = tmp_path / "store"
    V0_18.python("-c", FILL, path)
    program = (
        "import sys, jjq.migration, jjq.postgres.importing as importing; importing.StoreImport.publish = lambda _: 0\n"
        "jjq.migration.migrate(sys.argv[1], sys.argv[2], data=sys.argv[3])"
    )
    V0_18.python("-c", program, path, database.url, tmp_path / "data")
    migration.migrate(path, database.url, data=tmp_path / "data")
    assert format_of(database) == 4


@pytest.mark.parametrize(("release", "name"), FIXTURES)
def test_recorded_store_has_the_same_rows_after_its_upgrade(tmp_path, database, bucket, release, name):
    def read_rows():
        with jjq.open(url) as store:
            assert store.verify().problems == []
            readers = {topic.name: topic.read(metadata=["_partition", "_offset"]) for topic in store.topics()}
            return {topic_name: repr(reader.read_all().to_pylist()) for topic_name, reader in readers.items()}

    url = release.restore(name, tmp_path, database, bucket)
    old_format = format_of(database)
    before = read_rows()
    assert migration.upgrade(url) == (old_format, 4)
    assert old_format == IN_CI.get((release, name), old_format) < 4
    assert read_rows() == before
