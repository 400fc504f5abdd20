"""A redaction reads and writes a file once, however many of a table's topics share it."""

import itertools
import os

import pytest

import jjq
from jjq import recovery
from jjq.engine import inventory
from jjq.engine.redaction.run import Redaction
from jjq.storage.bucket.packs import object_of
from jjq.storage.reader import LogReader
from jjq.storage.rewriter import SegmentWriter
from tests.support.bucket_check import upload_rows
from tests.support.cold import maintain
from tests.support.crashes import copy_store, dies, dies_before_request
from tests.support.redaction import add_sealed, email, emails, files_with, people, short_recheck  # noqa: F401
from tests.support.shared import local_shared
from tests.support.stored_files import KINDS, file_sizes, location, settings_for  # noqa: F401
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow

DELETED_USERS = [350, 351, 352]  # of the last segment, because a correction moves the rows before a deleted one
SECRET = 217


def load(store, kind="local", deleted_users=DELETED_USERS):
    """Users 0 to 399 in four segments. Returns the version before each correction, and the last one."""
    store.create_topic("visits", schema=people([0]).schema, segment_bytes=8192, **settings_for(kind))
    for start in range(0, 400, 100):
        add_sealed(store, people(range(start, start + 100)))
    maintain(store)
    versions = [store.topic("visits").versions()[0].version]
    for user in deleted_users:
        store.delete_rows("visits", f"user = {user}")
        versions.append(store.topic("visits").versions()[0].version)
    maintain(store)
    return versions


def assert_redacted(store, versions, users, deleted_users=DELETED_USERS):
    for count, version in enumerate(versions):
        remaining_users = [user for user in range(400) if user not in deleted_users[:count]]
        assert emails(store, version=version) == [None if user in users else email(user) for user in remaining_users]


def count_calls(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)

    def counted(*arguments, **options):
        calls.append(arguments)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls


def before_first_call(monkeypatch, owner, name, action):
    original = getattr(owner, name)

    def interrupted(*arguments, **options):
        monkeypatch.setattr(owner, name, original)
        action()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, interrupted)


@pytest.fixture
def store(location):  # noqa: F811
    with jjq.open(location, maintenance=False) as opened:
        yield opened


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("deleted_users", [[50, 51, 52], DELETED_USERS], ids=["same offsets", "moved offsets"])
def test_a_shared_file_is_searched_and_written_once(store, kind, deleted_users, tmp_path, monkeypatch):
    versions = load(store, kind, deleted_users)
    searches = count_calls(monkeypatch, Redaction, "_search")
    writes = count_calls(monkeypatch, SegmentWriter, "write")
    assert store.redact("visits", f"user IN ({SECRET}, 299)") == 2
    assert (len(searches), len(writes)) == (1, 1)
    maintain(store)
    tiers = 2 if kind == "archived" else 1
    assert len(file_sizes(store)) == tiers * (4 + 3)  # each correction has rewritten one segment
    assert_redacted(store, versions, {SECRET, 299}, deleted_users)
    assert_intact(store)
    store.erase_replaced("visits")
    maintain(store)
    assert emails(store).count(None) == 2
    store.close()
    assert files_with(email(SECRET), tmp_path) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_no_replaced_topic_keeps_the_old_file(store, kind, tmp_path, monkeypatch):
    versions = load(store, kind, [SECRET - 200, 350, SECRET])
    writes = count_calls(monkeypatch, SegmentWriter, "write")
    assert store.redact("visits", f"user = {SECRET}") == 0
    assert len(writes) == 1
    maintain(store)
    assert_redacted(store, versions, {SECRET}, [SECRET - 200, 350, SECRET])
    store.close()
    assert files_with(email(SECRET), tmp_path) == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_redaction_during_another_keeps_the_file_shared(store, kind, monkeypatch):
    versions = load(store, kind)
    file_count = len(file_sizes(store))
    before_first_call(monkeypatch, Redaction, "begin_rewrites", lambda: store.redact("visits", "user = 218"))
    assert store.redact("visits", f"user = {SECRET}") == 1
    maintain(store)
    assert len(file_sizes(store)) == file_count
    assert_redacted(store, versions, {SECRET, 218})


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_a_file_that_leaves_one_topic_during_its_search_is_searched_in_the_others(store, kind, monkeypatch):
    load(store, kind)
    before_first_call(monkeypatch, LogReader, "read", lambda: store.topic("visits").trim({0: 300}))
    assert store.redact("visits", f"user = {SECRET}") == 0
    monkeypatch.undo()
    for row, _ in inventory.list_with_times(store.context, "visits"):
        old_emails = store.topic("visits").pinned(row.id).read().read_all()["email"].to_pylist()
        assert (old_emails.count(None), email(SECRET) in old_emails) == (1, False)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", KINDS)
def test_the_other_partitions_of_a_commit_stay_shared(store, kind, tmp_path):
    """A shared store has them in one pack with the redacted file."""
    store.create_topic("visits", schema=people([0]).schema, partitions=4, segment_bytes=8192, **settings_for(kind))
    add_sealed(store, people(range(400)), key="user")
    for user in range(1000, 1003):
        add_sealed(store, people([user]), partition=0)
    maintain(store)
    for user in range(1000, 1003):
        store.delete_rows("visits", f"user = {user}")
    maintain(store)
    stored_bytes = sum(file_sizes(store))
    assert store.redact("visits", f"user = {SECRET}") == 1
    maintain(store)
    assert sum(file_sizes(store)) < 1.05 * stored_bytes
    assert_intact(store)
    store.close()
    assert files_with(email(SECRET), tmp_path) == []


@pytest.mark.parametrize("kind", ["local"])
def test_topics_with_added_columns_share_the_copy(store, kind):
    load(store)
    store.alter_topic("visits", add_columns={"phone": str})
    file_count = len(file_sizes(store))
    assert store.redact("visits", f"user = {SECRET}") == 1
    maintain(store)
    assert len(file_sizes(store)) == file_count


@pytest.mark.core
@pytest.mark.parametrize("kind", ["local"])
def test_each_topic_gets_its_own_copy_without_hard_links(store, kind, monkeypatch):
    def refuse(*_):
        raise PermissionError("no hard links")

    versions = load(store)
    monkeypatch.setattr(os, "link", refuse)
    assert store.redact("visits", f"user = {SECRET}") == 1
    assert_redacted(store, versions, {SECRET})
    assert_intact(store)


@pytest.mark.parametrize("kind", ["local", KINDS[-1]])
def test_every_topic_drops_its_reference_to_a_large_object(store, kind, tmp_path):
    topic = store.create_topic("visits", schema=people([0]).schema, segment_bytes=8192, compression=None)
    topic.push({"user": 1})
    topic.push_file(email(SECRET).encode(), {"user": SECRET})
    add_sealed(store, people(range(1000, 1100)))
    maintain(store)
    store.delete_rows("visits", "user = 1050")
    assert store.redact("visits", f"user = {SECRET}") == 1
    maintain(store)
    store.close()
    assert files_with(email(SECRET), tmp_path) == []


@pytest.mark.parametrize("kind", ["local", "evicted"])
def test_a_rebuilt_catalog_has_the_copy_in_every_topic(store, kind, location):  # noqa: F811
    load(store, kind, [350])
    store.redact("visits", f"user = {SECRET}")
    store.close()
    for file in location.glob("catalog.*"):
        file.unlink()
    assert recovery.repair(location).lost == []
    with jjq.open(location, maintenance=False) as rebuilt:
        assert emails(rebuilt).count(None) == 1
        rebuilt.revert_topic("visits")
        assert emails(rebuilt) == [None if user == SECRET else email(user) for user in range(400)]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["archived", "evicted"])
@pytest.mark.parametrize("grace_us", [0, None])
def test_a_restore_from_the_bucket_has_the_copy_in_every_topic(store, kind, grace_us, tmp_path):
    load(store, kind, [350])
    store.redact("visits", f"user = {SECRET}")
    assert store.maintain(grace_us=grace_us).errors == []
    store.close()
    recovery.restore((tmp_path / "bucket").as_uri(), tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert emails(restored).count(None) == 1
        restored.revert_topic("visits")
        assert emails(restored) == [None if user == SECRET else email(user) for user in range(400)]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_change", range(1, 8))
def test_a_killed_and_repeated_redaction_leaves_one_copy(tmp_path, first_change):
    def redact():
        with jjq.open(path, maintenance=False) as store:
            store.redact("visits", f"user = {SECRET}")

    with jjq.open(tmp_path / "original", maintenance=False) as store:
        versions = load(store, deleted_users=[350, 351])
    for change in itertools.count(first_change, 7):
        path = copy_store(tmp_path / "original", tmp_path / str(change))
        if not dies(redact, change):
            break
        redact()
        with jjq.open(path, maintenance=False) as store:
            maintain(store)
            assert_redacted(store, versions, {SECRET}, [350, 351])
            assert_intact(store)
        redacted_paths = files_with(email(SECRET + 1), path / "topics")
        assert (len(redacted_paths), len({file.stat().st_ino for file in redacted_paths})) == (3, 1)
        assert files_with(email(SECRET), path) == []
    assert change > 20


@pytest.mark.exhaustive
@pytest.mark.parametrize("first_request", range(1, 13))
def test_a_killed_and_repeated_redaction_leaves_one_object(shared_database, tmp_path, first_request):
    def redact():
        with jjq.open(shared.url, maintenance=False) as store:
            store.redact("visits", f"user = {SECRET}")

    for request in itertools.count(first_request, 12):
        with local_shared(shared_database, bucket := tmp_path / str(request)) as shared:
            with jjq.open(shared.url, maintenance=False) as store:
                versions = load(store, deleted_users=[350, 351])
            if not dies_before_request(redact, request):
                break
            redact()
            with jjq.open(shared.url, maintenance=False) as store:
                maintain(store)
                assert_redacted(store, versions, {SECRET}, [350, 351])
                live_objects = {object_of(row.key) for row in upload_rows(store) if row.state == "live"}
            assert len(live_objects) == 4 + 2  # and the segment that each correction has rewritten
            assert files_with(email(SECRET), bucket) == []
    assert request > 24
