"""Redacted values leave every file, and neither a kill nor a recovery brings them back."""

import itertools

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.support.cold import evict_everything, maintain
from tests.support.crashes import copy_store, dies
from tests.support.redaction import (
    add_copies,
    add_sealed,
    email,
    emails,
    files_with,
    people,
    records,
    short_recheck,  # noqa: F401
    visits,
    without,
)
from tests.support.stores import assert_intact
from tests.support.tiers import by_tier


def rebuilt(path):
    for file in path.glob("catalog.*"):
        file.unlink()
    assert recovery.repair(path).rebuilt
    return jjq.open(path, maintenance=False)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("cold", [False, True])
def test_no_file_or_refreshed_backup_keeps_the_values(tmp_path, cold):
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        visits(store).push_file(email(117).encode(), {"user": 117})
        if cold:
            store.set_cold_store((tmp_path / "bucket").as_uri())
            evict_everything(store)
        expected = without(records(store), {117})
    recovery.backup(path, tmp_path / "backup")
    assert files_with(email(117), tmp_path)
    with jjq.open(path, maintenance=False) as store:
        assert store.redact("visits", "user = 117") == 3
        maintain(store)
    recovery.backup(path, tmp_path / "backup")
    assert files_with(email(117), tmp_path) == []
    with rebuilt(path) as store:
        assert records(store) == expected
        assert_intact(store)


@pytest.mark.slow
@pytest.mark.parametrize("cold", [False, True])
def test_no_file_of_a_replaced_topic_or_dead_letter_keeps_the_values(tmp_path, cold):
    path = tmp_path / "store"
    with jjq.open(path, maintenance=False) as store:
        if cold:
            store.set_cold_store((tmp_path / "bucket").as_uri())
        version = visits(store).versions()[0].version
        if cold:
            evict_everything(store)
        add_copies(store)
        maintain(store)
        assert store.redact("visits", "user = 117") == 2
        maintain(store)
        expected = [None if user == 117 else email(user) for user in [*range(301), 117]]
        assert emails(store, version=version) == expected
    recovery.backup(path, tmp_path / "backup")
    assert files_with(email(117), tmp_path) == []
    with rebuilt(path) as store:
        assert email(117) not in store.revert_topic("visits", force=True).read().read_all()["email"].to_pylist()
        assert_intact(store)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("first_change", range(1, 25))
def test_a_killed_redaction_of_copies_can_be_finished(tmp_path, first_change):
    def redact():
        with jjq.open(path, maintenance=False) as store:
            store.redact("visits", "user = 117")

    with jjq.open(tmp_path / "original", maintenance=False) as store:
        visits(store)
        add_copies(store)
    for change in itertools.count(first_change, 24):
        path = copy_store(tmp_path / "original", tmp_path / str(change))
        if not dies(redact, change):
            break
        with jjq.open(path, maintenance=False) as store:
            store.redact("visits", "user = 117")
            maintain(store)
            assert_intact(store)
        assert files_with(email(117), path) == []


def test_nested_values_and_the_padding_of_other_segments_are_erased(tmp_path):
    rows = people(range(6))
    rows = rows.append_column("nested", pa.array([{"to": [email(user)]} for user in range(6)]))
    with jjq.open(tmp_path, maintenance=False) as store:
        store.create_topic("visits", schema=rows.schema, partitions=2)
        add_sealed(store, rows[:3], partition=0)
        add_sealed(store, rows[3:], partition=1)
        store.redact("visits", "user = 3")
        maintain(store)
    assert files_with("user-3", tmp_path) == []


@pytest.mark.slow
def test_recovery_within_the_grace_period_takes_the_last_copy(tmp_path):
    url, users = (tmp_path / "bucket").as_uri(), range(5)
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.set_cold_store(url)
        visits(store)
        evict_everything(store)
        expected = without(records(store), users)
        for user in users:
            store.redact("visits", f"user = {user}")
            store.maintain()
    recovery.restore(url, tmp_path / "restored")
    with rebuilt(tmp_path / "store") as repaired, jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert records(repaired) == records(restored) == expected


@pytest.mark.slow
def test_a_killed_redaction_is_atomic_for_each_segment_and_can_be_finished(tmp_path):
    def redact():
        with jjq.open(path, maintenance=False) as store:
            store.redact("visits", "user IN (117, 118)")

    with jjq.open(tmp_path / "original", maintenance=False) as store:
        visits(store).push_file(email(117).encode(), {"user": 117})
        expected, left = without(records(store), {117, 118}), set()
    for change in itertools.count(1, by_tier(default=4, full=1)):
        path = copy_store(tmp_path / "original", tmp_path / str(change))
        if not dies(redact, change):
            break
        with jjq.open(path, maintenance=False) as store:
            left.add(store.redact("visits", "user IN (117, 118)"))
            maintain(store)
            assert records(store) == expected
            assert_intact(store)
        assert files_with(email(117), path) == []
    assert left == {4, 2, 0}
