"""`Store.redact`. tests/crash searches the files for the values."""

import contextlib

import pyarrow as pa
import pytest

import jjq
from tests.support.redaction import (
    email,
    records,
    short_recheck,  # noqa: F401
    visits,
    without,
)


def test_only_segments_with_a_match_are_rewritten_and_keep_their_age(store):
    topic, reports = visits(store), []
    before, old = records(store), topic.segments()
    assert store.redact("visits", "user = 117", progress=lambda *report: reports.append(report)) == 2
    assert records(store) == without(before, {117})
    new = topic.segments()[:4]
    assert [one.id == other.id for one, other in zip(old, new, strict=True)] == [True, False, True, False]
    assert [segment.appended_at for segment in new] == [segment.appended_at for segment in old]
    assert reports[-1][0] == reports[-1][1]
    assert topic.push({"user": 1}).offset == 302
    assert store.verify().ok


@pytest.mark.slow
def test_chosen_columns_are_erased_once_across_partitions_and_schemas(store):
    visits(store, partitions=3, compression="zstd")
    topic = store.alter_topic("visits", add_columns={"tags": list[str]})
    topic.push_many([{"user": 117, "tags": ["a"]}, {"user": 117}, {"tags": ["b"]}])
    before, columns = records(store), ["email", "tags"]
    assert store.redact("visits", "user IN (5, 117)", columns=columns) == 4
    assert records(store) == without(before, {5, 117}, columns)
    segments = topic.segments()
    assert store.redact("visits", "user IN (5, 117)", columns=columns) == 0
    assert topic.segments() == segments


@pytest.mark.parametrize("ephemeral", [False, True])
def test_plain_records_are_selected_by_key_or_text(store, ephemeral):
    topic = store.create_topic("t", ephemeral=ephemeral)
    topic.push_many([b"\xff ann@example.org", b"b", b"c"], keys=["1", "2", "3"])
    with pytest.raises(jjq.InvalidArgument):
        store.redact("t", "true", columns=["value"])
    assert store.redact("t", "contains(value, 'ann@') OR _key = '3'") == 2
    assert [(row["value"], row["_key"]) for row in records(store, "t")] == [(None, None), (b"b", b"2"), (None, None)]


def test_consumers_drop_what_they_have_read_ahead(store, reopen):
    visits(store)
    other = reopen()
    polling, popping = (other.create_subscriber("visits", name, start="earliest") for name in ("polls", "pops"))
    with other.channel("visits", "workers", create=True, start="earliest") as channel:
        takes = [lambda: polling.poll(1)[0], popping.pop, lambda: channel.receive(1)[0].record]
        assert [take().value["user"] for take in takes] == [0] * 3
        assert popping.peek().value["user"] == 1
        store.redact("visits", "user = 1")
        assert [take().value["user"] for take in takes * 2] == [None] * 3 + [2] * 3


def test_a_large_object_is_deleted_with_its_last_record(store):
    topic = store.create_topic("t")
    for key in "ab":
        topic.push_file(b"photo", key=key)
    reference = records(store, "t")[0]["_headers"][0]["value"]
    store.redact("t", "_key = 'a'")
    with store.open_object(reference) as file:
        assert file.read() == b"photo"
    store.redact("t", "_key = 'b'")
    with pytest.raises(jjq.InvalidArgument):
        store.open_object(reference)
    assert store.verify().ok


def test_a_running_overwrite_cannot_bring_the_values_back(store):
    topic, draft = visits(store), store.draft_topic("visits", mode="overwrite")
    draft.push_table(topic.read().read_all())
    store.redact("visits", "user = 117")
    with pytest.raises(jjq.CommitConflict):
        store.swap_topic(draft)


def test_a_discarded_draft_is_not_reported_as_its_topic(store):
    topic, draft = visits(store), store.draft_topic("visits", mode="overwrite")
    store.redact("visits", "user = 117")
    with pytest.raises(jjq.TopicDeleted, match="draft") as raised:
        draft.push_table(topic.read().read_all())
    assert (raised.value.details["topic"], raised.value.details["topic_id"]) == ("visits", draft.id)


def test_invalid_redactions_are_refused_and_change_nothing(store):
    topic = store.create_topic("t", schema={"user": int, "score": "float32"})
    topic.push_many([{"user": 1, "score": 0.2}, {"user": 2, "score": 0.7}])
    before = records(store, "t")
    for where in (None, "", "missing = 1", "score < 0.7", "contains(user, '1')"):
        with pytest.raises(jjq.InvalidArgument):
            store.redact("t", where)
    for columns in ([], "user", [1], ["missing"], ["user.id"], ["_timestamp"]):
        with pytest.raises(jjq.InvalidArgument):
            store.redact("t", "true", columns=columns)
    assert records(store, "t") == before
    for setting, value in {
        "key": "user",
        "cleanup_policy": "compact",
        "properties": {"delta.appendOnly": "true"},
    }.items():
        store.create_topic(setting, schema={"user": int}, **{setting: value})
        with pytest.raises(jjq.InvalidArgument):
            store.redact(setting, "true")


@pytest.mark.embedded
def test_a_subscriber_does_not_continue_in_a_replaced_active_file(store):
    topic = store.create_topic("t", sync="none")
    subscriber = store.create_subscriber("t", "s")
    for _ in range(3):
        topic.push(b"first")
        subscriber.poll(1)
    for _ in range(300):
        topic.push(b"secret")
    store.redact("t", "value = 'secret'")
    assert {record.value for record in subscriber.poll(300)} == {None}


@pytest.mark.slow
@pytest.mark.parametrize("from_itself", [True, False])
def test_a_running_load_fails_only_if_it_has_read_the_redacted_topic(store, from_itself):
    read_at, new = jjq.ReadPoint.of(visits(store)), pa.record_batch({"user": [500], "email": [email(17)]})

    def batches():
        yield new
        store.redact("visits", "user = 17")

    rows = pa.RecordBatchReader.from_batches(new.schema, batches())
    with pytest.raises(jjq.CommitConflict) if from_itself else contextlib.nullcontext():
        store.overwrite_topic("visits", rows, "user = 500", read_at=read_at if from_itself else None)
    assert [row["user"] for row in records(store) if row["email"] == email(17)] == ([] if from_itself else [500])


@pytest.mark.slow
def test_saved_read_point_from_before_a_redaction_cannot_write_the_values_back(store):
    topic = store.create_topic("people", schema={"name": str}, sync="none")
    topic.push_many([{"name": "Ann"}, {"name": "Bob"}])

    def read():
        return jjq.ReadPoint.from_json(jjq.ReadPoint.of(topic).to_json()), topic.read().read_all()

    for name in ("Ann", "Bob"):
        point, rows = read()
        store.redact("people", f"name = '{name}'")
        with pytest.raises(jjq.CommitConflict):
            store.overwrite_topic("people", rows, read_at=point)
    point, rows = read()
    assert store.overwrite_topic("people", rows, read_at=point).read().read_all()["name"].to_pylist() == [None, None]
    store.topic("people").push({"name": "Cy"})
    store.redact("people", "name = 'Cy'")
    assert len(store.overwrite_topic("people", [{"name": "Di"}], "name = 'Di'").read().read_all()) == 4
