"""A redaction covers the dead letters that came from its topic, and no others."""

import itertools

import pyarrow as pa
import pytest

import jjq
from jjq.api.redaction import run_steps
from jjq.engine.channels import dead_letter_topics
from tests.support.redaction import (
    email,
    emails,
    people,
    records,
    reject_all,
    short_recheck,  # noqa: F401
)


def create(store, name, users, **settings):
    topic = store.create_topic(name, schema=people([0]).schema, sync="none", **settings)
    topic.push_table(people(users))
    return topic


def outcome(store, where, columns=None, *, name="visits", only_count=False):
    return run_steps(store.backend.redact(name, where, columns, only_count), None)


@pytest.mark.slow
@pytest.mark.parametrize("columns", [None, ["email"], ["email", "_headers"]])
def test_shared_topic_keeps_the_letters_of_other_topics(store, columns):
    for name in ("visits", "others"):
        create(store, name, [1, 2])
        reject_all(store, name, dead_letter="failed")
    store.topic("failed").push({"user": 2, "email": email(2)})
    before = records(store, "failed")
    assert outcome(store, "user = 2", columns, only_count=True).copied_records == 1
    assert records(store, "failed") == before
    result = outcome(store, "user = 2", columns)
    assert (result.records, result.copied_records, result.copies) == (1, 1, [])
    after = records(store, "failed")
    assert email(2) not in str(after.pop(1))  # nor in its reason
    assert after == [before[0], *before[2:]]
    assert outcome(store, "user = 2", columns).copied_records == 0


@pytest.mark.slow
def test_redacted_letter_is_revived_once_also_after_its_record_has_moved(store):
    create(store, "visits", [1, 2, 3])
    letters = reject_all(store, "visits")
    with store.channel("visits", "work") as channel:
        assert channel.revive([0]) == 1
        channel.receive(timeout=10)[0].ack()
    store.delete_rows("visits", "user = 3")
    store.redact("visits", "user IN (1, 2)", columns=["email"])
    assert emails(store, letters) == [None, None, email(3)]
    with store.channel("visits", "work") as channel:
        assert channel.revive() == 1
        assert channel.receive(timeout=10)[0].record.value == {"user": 2, "email": None}


@pytest.mark.slow
def test_letters_are_found_after_corrections_replacements_and_renames_of_both_topics(store):
    create(store, "visits", [0])
    store.delete_rows("visits", "user = 0")
    store.topic("visits").push_table(people([1, 2, 3]))
    reject_all(store, "visits", dead_letter="failed")
    version = store.topic("failed").versions()[0].version
    store.delete_channel("visits", "work")
    store.overwrite_topic("visits", people([9]))
    store.erase_replaced("visits")
    store.rename_topic("visits", "events")
    store.delete_rows("failed", "user = 1")
    store.redact("events", "user = 2")
    assert emails(store, "failed", version=version) == [email(1), None, email(3)]
    store.restore_topic("failed", version=version)
    store.erase_replaced("failed")
    store.rename_topic("failed", "rejected")
    create(store, "visits", [3])
    store.redact("visits", "user = 3")  # another topic has the name now
    assert emails(store, "rejected") == [email(1), None, email(3)]
    store.redact("events", "user = 3")
    assert emails(store, "rejected") == [email(1), None, None]


@pytest.mark.slow
@pytest.mark.parametrize("removal", [None, "empty_topic", "delete_topic"])
def test_letters_of_letters_are_traced_to_their_first_topic(store, removal):
    for name in ("visits", "others"):
        create(store, name, [2])
        reject_all(store, name, dead_letter="first")
        store.delete_channel(name, "work")
    reject_all(store, "first", dead_letter="second")
    reject_all(store, "second", dead_letter="third")
    if removal:
        getattr(store, removal)("first")
    assert outcome(store, "user = 2").copies == []
    assert emails(store, "second") == emails(store, "third") == [None, email(2)]


@pytest.mark.slow
def test_position_and_time_select_the_letter_of_that_record(store):
    topic = create(store, "visits", [], partitions=2)
    for user in range(4):
        topic.push(people([user]).to_pylist()[0], partition=user // 2)
    letters = reject_all(store, "visits", start={0: 1, 1: 0})
    store.redact("visits", "_topic = 'visits' AND _partition = 1 AND _offset = 1")
    assert set(emails(store, letters)) == {email(1), email(2), None}
    time = next(row["_timestamp"] for row in records(store) if row["user"] == 1)
    store.redact("visits", "_timestamp = $time AND _partition = 0", params={"time": time})
    assert set(emails(store, letters)) == {email(2), None}


def test_column_that_is_newer_than_the_letters_is_null_in_them(store):
    create(store, "visits", [1, 2])
    letters = reject_all(store, "visits")
    store.alter_topic("visits", add_columns={"phone": str})
    store.redact("visits", "phone = '555' OR (phone IS NULL AND user = 2)", columns=["email", "phone"])
    assert emails(store, letters) == [email(1), None]


def correct(store):
    store.delete_rows("visits", "user = 3")


def retype(store):
    store.delete_channel("visits", "work")
    draft = store.draft_topic("visits", schema={"user": str, "email": str})
    draft.push({"user": "2", "email": email(2)})
    store.swap_topic(draft)


def fill_new_column(store):
    store.alter_topic("visits", add_columns={"user_id": int})
    store.overwrite_topic("visits", [{"user": 2, "email": email(2), "user_id": 2}], "user = 2")


OBSTACLES = {
    "offset": (correct, "_offset = 2 AND user = 2"),
    "retyped column": (retype, "user = '2'"),
    "missing column": (fill_new_column, "user_id = 2"),
    "headers": (correct, "_headers IS NULL AND user = 2"),
    "compacted": (lambda store: store.alter_topic("failed", cleanup_policy="compact"), "user = 2"),
}


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("obstacle", "remedy"),
    [*itertools.product(OBSTACLES, ["empty"]), *itertools.product(list(OBSTACLES)[:-1], ["select by value"])],
)
def test_condition_that_the_letters_cannot_take_is_refused_with_a_remedy(store, obstacle, remedy):
    change, where = OBSTACLES[obstacle]
    create(store, "visits", [1, 2, 3])
    reject_all(store, "visits", dead_letter="failed")
    change(store)
    store.erase_replaced("visits")
    before = records(store), records(store, "failed")
    with pytest.raises(jjq.InvalidArgument, match=r"empty_topic\('failed'\)"):
        store.redact("visits", where)
    assert (records(store), records(store, "failed")) == before
    if remedy == "empty":
        store.empty_topic("failed")
    else:
        where = f"email = '{email(2)}'"
    assert store.redact("visits", where) == 1
    assert email(2) not in emails(store) + emails(store, "failed")


@pytest.mark.slow
def test_replaced_topic_of_the_letters_is_erased_under_their_name(store):
    create(store, "visits", [1, 2, 3])
    reject_all(store, "visits", dead_letter="failed")
    correct(store)
    store.erase_replaced("visits")
    store.delete_rows("failed", "user > 0")
    with pytest.raises(jjq.InvalidArgument, match=r"erase_replaced\('failed'\)"):
        store.redact("visits", "_offset = 2")
    store.erase_replaced("failed")
    assert store.redact("visits", "_offset = 2") == 1


@pytest.mark.slow
def test_append_only_letters_refuse_only_a_redaction_that_would_change_them(store):
    topic = create(store, "visits", [1])
    letters = reject_all(store, "visits")
    topic.push_table(people([2]))
    store.alter_topic(letters, properties={"delta.appendOnly": "true"})
    assert store.redact("visits", "user = 2") == 1
    with pytest.raises(jjq.InvalidArgument):
        store.redact("visits", "user = 1")
    assert emails(store) == [email(1), None]
    store.alter_topic(letters, properties={"delta.appendOnly": "false"})
    store.redact("visits", "user = 1")
    assert emails(store, letters) == [None]


def test_malformed_headers_of_a_producer_do_not_stop_a_redaction(store):
    topic = create(store, "visits", [1])
    letters = store.topic(reject_all(store, "visits"))
    for source_id in (topic.id, b"\xff", None):
        headers = {"jjq-dead-topic-id": source_id, "jjq-dead-offset": b"\xff", "jjq-dead-partition": "9" * 30}
        letters.push({"user": 5, "email": email(5)}, headers=headers)
    store.redact("visits", "_partition = 0 AND _offset = 0")
    assert emails(store, letters.name) == [None, *[email(5)] * 3]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("step", range(2))
def test_letter_that_is_written_during_the_redaction_is_covered(store, step):
    create(store, "visits", [1, 2])
    steps = itertools.count()

    def progress(*_):
        if next(steps) == step:
            reject_all(store, reject_all(store, "visits", dead_letter="first"), dead_letter="second")

    store.redact("visits", "user = 2", progress=progress)
    assert emails(store, "first") == emails(store, "second") == [email(1), None]


def test_channel_that_has_read_a_record_before_the_redaction_writes_no_letter_with_it(store, reopen, monkeypatch):
    find_or_create = dead_letter_topics.find_or_create

    def redact_first(*arguments):
        monkeypatch.setattr(dead_letter_topics, "find_or_create", find_or_create)
        other.redact("visits", "user = 2")
        return find_or_create(*arguments)

    create(store, "visits", [2])
    other = reopen()
    monkeypatch.setattr(dead_letter_topics, "find_or_create", redact_first)
    assert emails(store, reject_all(store, "visits")) == [None]


def test_letters_without_a_schema_lose_their_key_and_large_object(store):
    topic = store.create_topic("raw")
    topic.push_file(b"photo", key="ann")
    reference = records(store, "raw")[0]["_headers"][0]["value"]
    letters = reject_all(store, "raw")
    store.redact("raw", "_key = 'ann'")
    assert store.topic(letters).read(metadata=["_key", "_headers"]).read_all().to_pylist() == [
        {"value": None, "_key": None, "_headers": None}
    ]
    with pytest.raises(jjq.InvalidArgument):
        store.open_object(reference)


def test_field_of_a_struct_is_erased_in_letters_of_a_wider_topic(store):
    rows = pa.table({"to": [{"id": 2, "email": email(2)}]})
    store.create_topic("failed", schema={"note": str})
    store.create_topic("visits", schema=rows.schema).push_table(rows)
    reject_all(store, "visits", dead_letter="failed")
    store.redact("visits", "to.id = 2", columns=["to.email"])
    assert store.topic("failed").read().read_all().to_pylist() == [{"note": None, "to": {"id": 2, "email": None}}]
