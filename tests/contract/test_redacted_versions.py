"""A redaction covers the topics that its topic has replaced. tests/crash searches the files for the values."""

import itertools

import pyarrow as pa
import pytest

import jjq
from jjq.api.redaction import run_steps
from tests.support.kept_topics import keep_earlier_topics
from tests.support.redaction import (
    email,
    emails,
    people,
    short_recheck,  # noqa: F401
)


@pytest.fixture
def first_version(store):
    """The version of a topic with users 0 to 3."""
    topic = store.create_topic("visits", schema=people([0]).schema, sync="none")
    topic.push_table(people(range(4)))
    return topic.versions()[0].version


def outcome(store, where, columns=None, *, only_count=False):
    return run_steps(store.backend.redact("visits", where, columns, only_count), None)


@pytest.mark.slow
@pytest.mark.parametrize("undo", ["restore", "revert"])
def test_earlier_versions_and_their_undo_lack_the_value(store, first_version, undo):
    store.delete_rows("visits", "user = 0")
    assert store.redact("visits", "user = 2", columns=["email"]) == 1
    expected = [email(0), email(1), None, email(3)]
    assert emails(store, version=first_version) == expected
    if undo == "restore":
        store.restore_topic("visits", version=first_version)
    else:
        store.revert_topic("visits")
    assert emails(store) == expected
    assert store.verify().ok


@pytest.mark.slow
def test_value_that_only_a_replaced_topic_has_is_counted_and_erased(store, first_version):
    store.delete_rows("visits", "user = 2")
    store.delete_rows("visits", "user = 0")
    store.rename_topic("visits", "renamed")
    store.rename_topic("renamed", "visits")
    preview = outcome(store, "user IN (2, 3)", only_count=True)
    assert (preview.records, preview.copied_records, preview.copies) == (1, 3, [])
    assert emails(store, version=first_version) == list(map(email, range(4)))
    result = outcome(store, "user = 2")
    assert (result.records, result.copied_records, result.copies) == (0, 1, [])
    assert emails(store, version=first_version) == [email(0), email(1), None, email(3)]
    assert "redacted_at" in store.topic("visits").describe()
    assert outcome(store, "user = 2").copied_records == 0


@pytest.mark.slow
def test_retired_topics_are_redacted_for_the_reads_that_still_use_them(store, first_version, monkeypatch):
    keep_earlier_topics(monkeypatch)
    old_topics = []
    for user in range(10, 15):
        old_topics.append(store.topic("visits").pinned())
        store.overwrite_topic("visits", people([2, user]))
    assert store.stats()["retired"]
    store.redact("visits", "user = 2")
    for topic in old_topics:
        assert email(2) not in topic.read().read_all()["email"].to_pylist()


def test_draft_of_a_restore_is_discarded_although_the_current_topic_has_no_match(store, first_version):
    store.delete_rows("visits", "user = 2")
    draft = store.draft_topic("visits", mode="overwrite")
    draft.push_table(store.topic("visits").read(version=first_version).read_all())
    store.redact("visits", "user = 2")
    with pytest.raises(jjq.CommitConflict):
        store.swap_topic(draft)


def replace(store, rows, **settings):
    draft = store.draft_topic("visits", schema=rows.schema, **settings)
    draft.push_table(rows)
    store.swap_topic(draft)


def add_user_id(store):
    store.delete_rows("visits", "user = 0")
    store.alter_topic("visits", add_columns={"user_id": int}).push({"user_id": 2, "email": email(2)})


def replace_keyed_topic(store):
    replace(store, people([2]), key="user")
    replace(store, people([2]))


OBSTACLES = {
    "offset": (lambda store: store.delete_rows("visits", "user = 0"), "_offset = 1", None),
    "partition": (lambda store: store.delete_rows("visits", "user = 0"), "_partition = 0 AND user = 2", None),
    "missing column": (add_user_id, "user_id = 2", None),
    "retyped column": (lambda store: replace(store, pa.table({"user": ["2"], "email": ["x"]})), "user = '2'", None),
    "renamed column": (lambda store: replace(store, pa.table({"user": [2], "mail": ["x"]})), "user = 2", ["mail"]),
    "new field": (
        lambda store: replace(store, pa.table({"user": [2], "email": [{"to": "x"}]})),
        "user = 2",
        ["email.to"],
    ),
    "key": (replace_keyed_topic, "user = 2", None),
}


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_condition_that_a_replaced_topic_cannot_take_is_refused_until_that_is_erased(store, first_version, obstacle):
    change, where, columns = OBSTACLES[obstacle]
    change(store)
    rows = store.topic("visits").read().read_all()
    for only_count in (True, False):
        with pytest.raises(jjq.InvalidArgument, match=r"erase_replaced\('visits'\)"):
            outcome(store, where, columns, only_count=only_count)
    assert store.topic("visits").read().read_all() == rows
    assert emails(store, version=first_version) == list(map(email, range(4)))
    assert "redacted_at" not in store.topic("visits").describe()
    store.erase_replaced("visits")
    assert store.redact("visits", where, columns=columns) == 1


def test_empty_replaced_topic_is_no_obstacle(store):
    store.create_topic("visits", schema={"other": int})
    replace(store, people(range(2)))
    assert store.redact("visits", "_offset = 1") == 1


@pytest.mark.slow
@pytest.mark.parametrize("new_type", [pa.int32(), pa.float64(), pa.decimal128(30, 2)])
def test_other_number_types_and_dropped_columns_are_no_obstacle(store, new_type):
    old_rows = people(range(3)).cast(pa.schema({"user": pa.int16(), "email": pa.string()}))
    topic = store.create_topic("visits", schema=old_rows.schema)
    topic.push_table(old_rows)
    version = topic.versions()[0].version
    replace(store, pa.table({"user": pa.array([2], new_type)}))
    replace(store, pa.table({"user": pa.array([2], pa.int16())}))
    result = outcome(store, "user = 2")
    assert (result.records, result.copied_records) == (1, 2)
    assert emails(store, version=version) == [email(0), email(1), None]


def test_erased_column_may_be_newer_than_a_replaced_topic(store, first_version):
    store.delete_rows("visits", "user = 0")
    store.alter_topic("visits", add_columns={"phone": str})
    store.redact("visits", "user = 2", columns=["email", "phone"])
    assert emails(store, version=first_version) == [email(0), email(1), None, email(3)]


def test_large_object_is_deleted_with_its_last_copy(store):
    topic = store.create_topic("t")
    topic.push_file(b"photo", key="ann")
    topic.push(b"other")
    reference = topic.read(metadata=["_headers"]).read_all()["_headers"].to_pylist()[0][0]["value"]
    store.delete_rows("t", "value = 'other'")
    store.redact("t", "_key = 'ann'")
    with pytest.raises(jjq.InvalidArgument):
        store.open_object(reference)
    assert store.verify().ok


SWAPS = {
    "correct": lambda store, _: store.delete_rows("visits", "user = 1"),
    "revert": lambda store, _: store.revert_topic("visits"),
    "restore": lambda store, version: store.restore_topic("visits", version=version),
    "erase": lambda store, _: store.erase_replaced("visits"),
}


@pytest.mark.sampled(12, fast=2)
@pytest.mark.embedded
@pytest.mark.parametrize("swap", SWAPS)
@pytest.mark.parametrize("step", range(5))
def test_swap_at_any_step_leaves_no_value(store, first_version, swap, step):
    store.delete_rows("visits", "user = 0")
    steps = itertools.count()

    def progress(*_):
        if next(steps) == step:
            SWAPS[swap](store, first_version)

    store.redact("visits", "user = 2", progress=progress)
    assert next(steps) > step
    versions = [version.version for version in store.topic("visits").versions() if version.readable]
    assert email(2) not in {value for version in versions for value in emails(store, version=version)}
    assert email(3) in emails(store)


@pytest.mark.embedded
def test_count_that_starts_again_counts_each_record_once(store, first_version):
    steps = store.backend.redact("visits", "user = 2", None, True)
    store.delete_rows("visits", "user = 0")
    preview = run_steps(steps, None)
    assert (preview.records, preview.copied_records) == (1, 1)
