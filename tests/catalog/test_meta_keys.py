"""Each operation gives each kind of key in `meta` its declared fate."""

import re
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.catalog.meta_keys import DERIVE, KEEP, Meta, Owner
from jjq.directory import layout
from jjq.migration import migrate
from jjq.recovery import repair

ROOT = Path(__file__).parents[2]
VALUES = {Meta.OVERWRITES: "[]", Meta.TOMBSTONES: "[]", Meta.PROVENANCE: "[]", Meta.COLD_GRACE: "86400000000"}
VALUES |= dict.fromkeys((Meta.BACKUP, Meta.COLD_TOPICS, Meta.COLD_NAMES), "{}")
VALUES[Meta.REPLACED_USAGE] = '["", 0, 0, false]'
OWNED = [kind for kind in Meta if kind.owner is not Owner.STORE]


def keys(store, kinds, name="t"):
    catalog, row = store.context.catalog, store.topic(name).row
    ids = {Owner.TABLE: row.table_id, Owner.TOPIC: row.id, Owner.SUBSCRIBER: catalog.subscriber(name).id}
    ids |= {Owner.CHANNEL: catalog.channel(row.id, "c").id, Owner.WRITER: name, Owner.STORE: "name"}
    return {kind: kind.key(*["gone"] * (kind is Meta.DEAD_LETTER_ROUTE), ids[kind.owner]) for kind in kinds}


def fill(store, kinds, name="t"):
    """Creates an owner of each sort, and an entry of each kind."""
    topic = store.create_topic(name, schema={"n": int})
    topic.push_table(pa.table({"n": [1, 2]}), writer_id=name, batch_id=0)
    store.create_subscriber(name, name, start="latest").close()
    store.channel(name, "c", create=True, start="latest").close()
    for kind, key in (found := keys(store, kinds, name)).items():
        store.context.catalog.set_meta(key, VALUES.get(kind, "0"))
    return found


def present(store, found):
    return {kind for kind, key in found.items() if store.context.catalog.meta(key) == VALUES.get(kind, "0")}


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, tmp_path):
    location, options = tmp_path / "store", {}
    if request.param == "shared":
        location, options = request.getfixturevalue("database").url, {"data": request.getfixturevalue("bucket").url}
    with jjq.open(location, maintenance=False, **options) as store:
        yield store


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("method", "arguments", "owners"),
    [
        ("delete_subscriber", ["t"], {Owner.SUBSCRIBER}),
        ("delete_channel", ["t", "c"], {Owner.CHANNEL}),
        ("reset_writer", ["t"], {Owner.WRITER}),
        ("delete_topic", ["t"], set(Owner) - {Owner.WRITER}),
    ],
)
def test_deletion_removes_only_the_entries_of_its_owners(store, method, arguments, owners):
    own, other = fill(store, OWNED), fill(store, OWNED, "other")
    getattr(store, method)(*arguments)
    assert present(store, own) == {kind for kind in OWNED if kind.owner not in owners}
    assert present(store, other) == set(OWNED)


def test_correction_passes_on_the_declared_kinds(store):
    kinds = set(OWNED) - {Meta.SWITCHES}  # such a subscriber is created anew
    fill(store, kinds)
    store.delete_rows("t", "n = 1")
    assert present(store, keys(store, kinds)) == {kind for kind in kinds if kind.correction is KEEP}


@pytest.mark.slow
def test_migration_copies_the_declared_kinds(tmp_path, database, bucket):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        found = fill(store, [kind for kind in Meta if kind.migration is not DERIVE])
    migrate(tmp_path / "store", database.url, data=bucket.url)
    with jjq.open(database.url, maintenance=False) as store:
        assert present(store, found) == {kind for kind in found if kind.migration is KEEP}


def lose_catalog(directory):
    for path in directory.glob("catalog.db*"):
        path.unlink()
    assert repair(directory).rebuilt
    return jjq.open(directory, maintenance=False)


def test_repair_keeps_the_declared_kinds_of_remaining_owners(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as store:
        found = fill(store, [kind for kind in Meta if kind.repair is not DERIVE])
        deleted = fill(store, [kind for kind in OWNED if kind.owner is not Owner.WRITER], "deleted")
        store.context.catalog.backup(tmp_path / layout.BACKUP)
        store.delete_topic("deleted")
    with lose_catalog(tmp_path) as store:
        assert present(store, found) == {kind for kind in found if kind.repair is KEEP}
        assert present(store, deleted) == set()


@pytest.mark.slow
def test_repair_links_dead_letters_to_their_source_after_both_were_corrected(tmp_path):
    def link():
        return Meta.DEAD_LETTER_ROUTE.key(store.topic("t").id, store.topic("dead").id)

    with jjq.open(tmp_path, maintenance=False) as store:
        for name in ("t", "dead"):
            fill(store, [], name)
        store.context.catalog.set_meta(link(), "t")
        store.context.catalog.backup(tmp_path / layout.BACKUP)
        for name in ("t", "dead"):
            store.delete_rows(name, "n = 1")
    with lose_catalog(tmp_path) as store:
        assert store.context.catalog.meta(link()) == "t"


def test_source_writes_only_declared_keys():
    """The type `Key` covers the catalog's methods, and this covers its statements."""
    text = "".join(path.read_text() for suffix in ("py", "sql") for path in (ROOT / "broker").rglob(f"*.{suffix}"))
    assert re.findall(r'"(?:set|add)_meta",[^)]*?key(?:=|": )f?".*', text) == []
    inserted = re.findall(r"INTO meta \(key, value\)\s+(?:SELECT |VALUES \()'(.*?)'", text)
    assert set() < set(inserted) <= {kind.key("", "") for kind in Meta}


def test_manual_lists_exactly_the_declared_keys():
    manual = (ROOT / "docs/internals/file-format.md").read_text()
    tables = "".join(re.findall(r"\| Key in `meta` .*?\n\n", manual, re.DOTALL))
    listed = [re.sub("<.*?>", "{}", key) for key in re.findall(r"^\| `(.*?)`", tables, re.MULTILINE)]
    assert sorted(listed) == sorted(kind.form for kind in Meta)
