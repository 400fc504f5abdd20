"""Replacing, reverting and renaming topics."""

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq

OLD = [b"a", b"b", b"c", b"d"]


def values(store, name="letters"):
    return store.topic(name).read().read_all()["value"].to_pylist()


def replace(store, *new, name="letters"):
    draft = store.draft_topic(name, mode="overwrite")
    draft.push_many(new)
    return store.swap_topic(draft)


def test_a_draft_is_hidden_until_it_takes_the_name(store, reopen, topic):
    draft, other = store.draft_topic("letters", partitions=2), reopen()
    other.topic(draft.name).push(b"x", partition=0)
    with other.stage() as stage:
        stage.write(draft.name, pa.table({"value": [b"y"]}), partition=1)
        other.commit(stage.finish())
    assert values(other) == OLD
    assert list(other.offsets([draft.name])) == [draft.name]
    for current in (lambda: topic, lambda: store.swap_topic(draft.name)):
        ids = [current().id]
        assert [each.id for each in other.topics()] == [each.id for each in other.offsets().values()] == ids
        assert [each["name"] for each in other.stats()["topics"]] == ["letters"]
    other.topic("letters").push(b"z", partition=1)
    rows = other.topic("letters").read(metadata=["_topic"]).read_all()
    assert rows.to_pydict() == {"value": [b"x", b"y", b"z"], "_topic": ["letters"] * 3}
    with pytest.raises(jjq.TopicDeleted):
        draft.push(b"late")
    with pytest.raises(jjq.TopicNotFound):
        store.swap_topic(draft)
    assert store.verify().ok


@pytest.mark.parametrize("change", ["replace", "rename"])
def test_no_write_is_acknowledged_under_a_former_name(store, reopen, topic, change):
    other = reopen()
    replace(other, b"x") if change == "replace" else other.rename_topic("letters", "kept")
    for write in (
        lambda: topic.push(b"late"),
        lambda: topic.push(b"late"),
        lambda: topic.push(bytes(300_000)),
        lambda: topic.push_many([b"late", b"later"]),
        lambda: topic.push_table(pa.table({"value": [b"late"]}), writer_id="w", batch_id=0),
        lambda: topic.push_file(b"late", b"name"),
        topic.empty,
    ):
        with pytest.raises(jjq.TopicDeleted):
            write()
    kept = store.revert_topic("letters") if change == "replace" else store.topic("kept")
    kept.push(b"e")
    assert values(store, kept.name) == [*OLD, b"e"]
    assert (kept.id == topic.id) == (change == "rename")


@pytest.mark.parametrize("inline_bytes", [0, 1 << 20])
def test_files_staged_before_a_swap_are_not_committed(store, topic, inline_bytes):
    with store.stage(inline_bytes=inline_bytes) as stage:
        stage.write(topic, pa.table({"value": [b"late"]}))
        staged = stage.finish()
    replace(store, b"x")
    with pytest.raises(jjq.TopicDeleted):
        store.commit(staged)
    assert store.topic("letters").describe()["replaced"]["records"] == 4


@pytest.mark.slow
def test_swaps_among_writers_lose_no_acknowledged_record(store, reopen):
    store.create_topic("letters", partitions=2, sync="none")

    def write(own, prefix):
        for number in range(40):
            while True:
                with contextlib.suppress(jjq.TopicDeleted):
                    own.topic("letters").push(f"{prefix}{number}")
                    break

    with ThreadPoolExecutor() as pool:
        writers, swaps = [pool.submit(write, reopen(), prefix) for prefix in "ab"], 0
        while not (swaps and all(each.done() for each in writers)):
            draft = store.draft_topic("letters", mode="overwrite")
            draft.push_many(values(store))
            with contextlib.suppress(jjq.CommitConflict):
                swaps += bool(store.swap_topic(draft))
    assert sorted(values(store)) == sorted(f"{p}{n}".encode() for p, n in itertools.product("ab", range(40)))


@pytest.mark.slow
def test_a_swap_fails_if_the_old_topic_has_changed(store, topic):
    for change in (
        lambda: topic.push(b"e"),
        lambda: store.alter_topic("letters", retention="9 days"),
        topic.empty,
        lambda: replace(store, b"x"),
        lambda: store.delete_topic("letters"),
        lambda: store.create_topic("letters"),
    ):
        draft = store.draft_topic("letters")
        change()
        before = store.offsets()
        with pytest.raises(jjq.CommitConflict):
            store.swap_topic(draft)
        store.delete_topic(draft.name)
        assert store.offsets() == before


def test_expected_offsets_cover_a_read_before_the_draft(store, topic):
    seen = store.offsets()["letters"]
    topic.push(b"e")
    draft = store.draft_topic("letters")
    with pytest.raises(jjq.CommitConflict):
        store.swap_topic(draft, expected=seen)
    assert store.swap_topic(draft, expected=store.offsets()["letters"]).id == draft.id


def test_only_one_creation_takes_a_name(store):
    first, second = (store.draft_topic("t", mode="create") for _ in range(2))
    assert "replaced" not in store.swap_topic(first).describe()
    with pytest.raises(jjq.TopicExists):
        store.swap_topic(second)
    with pytest.raises(jjq.TopicExists):
        store.draft_topic("t", mode="create")


def test_an_overwrite_keeps_the_definition_and_a_replacement_does_not(store):
    settings = {"key": "id", "sequence_by": "v", "history": "1 day", "comment": "c", "properties": {"a": "b"}}
    old = store.create_topic("t", schema={"id": int, "v": int}, partitions=3, **settings)
    old.push({"id": 1, "v": 1})
    new = replace(store, {"id": 2, "v": 2}, name="t")
    assert (new.config, new.schema, new.partitions) == (old.config, old.schema, 3)
    assert new.table().to_pylist() == [{"id": 2, "v": 2}]
    with pytest.raises(jjq.TopicDeleted):
        old.get(1)
    plain = store.swap_topic(store.draft_topic("t"))
    assert (plain.config, plain.schema, plain.partitions) == (store.create_topic("u").config, None, 1)


def test_a_repeated_batch_does_not_swap_again(store, topic):
    first = store.swap_topic(store.draft_topic("letters"), writer_id="w", batch_id=1)
    first.push(b"x")
    again = store.draft_topic("letters")
    assert store.swap_topic(again, writer_id="w", batch_id=1).id == first.id
    assert (values(store), store.offsets([again.name])) == ([b"x"], {})


def test_a_topic_in_use_is_refused_with_the_names_of_its_users(store, topic):
    replace(store, b"{}")
    draft = store.draft_topic("letters")
    store.create_subscriber("letters", "s")
    store.channel("letters", "c", create=True)
    store.reset_group("g", "earliest", topic="letters", create=True)
    store.create_pipe("letters", "rows", name="p")
    for refused in (
        lambda: store.swap_topic(draft),
        lambda: store.draft_topic("letters"),
        lambda: store.revert_topic("letters"),
        lambda: store.rename_topic("letters", "other"),
    ):
        with pytest.raises(jjq.TopicInUse) as caught:
            refused()
        assert caught.value.details["users"] == ["channel 'c'", "group 'g'", "subscriber 's'", "pipe 'p'"]
    store.delete_subscriber("s")
    store.delete_channel("letters", "c")
    store.delete_group("g")
    store.delete_pipe("p")
    assert store.swap_topic(draft).id == draft.id


def test_planned_reads_finish_and_new_ones_fail(store, reopen, topic):
    slices, reader = topic.plan(0, 0, 4), topic.read()
    followers = [store.follow(topic, {0: (0, 0)}, new_partitions=each) for each in (True, False)]
    assert [len(next(each)) for each in followers] == [4, 4]
    replace(reopen(), b"x")
    store.maintain(grace_us=0)
    assert reader.read_all()["value"].to_pylist() == OLD
    rows = pa.Table.from_batches(reopen().read_slices(slices, metadata=["_topic"]))
    assert rows.to_pydict() == {"value": OLD, "_topic": ["letters"] * 4}
    for read in (topic.read, topic.offsets, topic.describe, *(each.__next__ for each in followers)):
        with pytest.raises(jjq.TopicDeleted):
            read()
    with pytest.raises(jjq.TopicDeleted):
        store.await_records([(topic.id, 0, 4)], 0.01)


@pytest.mark.slow
def test_a_revert_swaps_with_the_last_replaced_topic(store, topic):
    second = replace(store, b"x")
    kept = replace(store, b"y", b"z").describe()["replaced"]
    assert (kept["id"], kept["records"], kept["kept_until"] - kept["at"]) == (second.id, 1, 86_400 * 10**6)
    assert [earlier["id"] for earlier in store.topic("letters").describe()["replaced_earlier"]] == [topic.id]
    store.revert_topic("letters").push(b"new")
    with pytest.raises(jjq.CommitConflict):
        store.revert_topic("letters")
    assert values(store) == [b"x", b"new"]
    store.revert_topic("letters", force=True)
    assert values(store) == [b"y", b"z"]
    assert [store.erase_replaced("letters") for _ in range(2)] == [True, False]
    with pytest.raises(jjq.TopicNotFound):
        store.revert_topic("letters")


def test_the_replaced_topic_is_renamed_and_deleted_with_its_successor(store, topic):
    new = replace(store, b"x")
    kept = new.describe()["replaced"]
    store.create_topic("taken")
    with pytest.raises(jjq.TopicExists):
        store.rename_topic("letters", "taken")
    longest = "n" * 249
    assert store.rename_topic("letters", longest).describe()["replaced"] == kept
    assert list(store.offsets()) == [longest, "taken"]
    assert store.revert_topic(longest).read(metadata=["_topic"]).read_all()["_topic"].to_pylist() == [longest] * 4
    store.delete_topic(longest)
    with pytest.raises(jjq.TopicDeleted):
        store.topic_by_id(new.id)


def test_invalid_requests_are_refused(store, topic):
    draft = store.draft_topic("letters")
    for call in (
        lambda: store.draft_topic("letters", mode="append"),
        lambda: store.draft_topic("letters", ephemeral=True),
        lambda: store.draft_topic("letters", retension="1 day"),
        lambda: store.rename_topic("letters", "x#ephemeral"),
        lambda: store.swap_topic(topic),
        lambda: store.swap_topic(draft, expected=4),
        lambda: store.create_topic(draft.name),
        lambda: store.create_subscriber(draft.name),
        lambda: store.topic("#replaced:letters"),
        lambda: store.alter_topic("letters", comment=1),
        lambda: store.alter_topic("letters", comment="x" * 70_000),
        lambda: store.alter_topic("letters", properties={"a": 1}),
    ):
        with pytest.raises(jjq.InvalidArgument):
            call()


def test_properties_are_merged_and_kept_as_text(store):
    text = '"ephemeral": true, "key": [\0é'
    store.create_topic("t", comment=text, properties={"a": "1", "b": "2"})
    config = store.alter_topic("t", properties={"a": None, "key": text}).config
    assert (config.comment, dict(config.properties)) == (text, {"b": "2", "key": text})
    assert store.alter_topic("t", comment=None).config.comment is None


def test_columns_are_widened_but_never_narrowed(store):
    schema = pa.schema({"id": pa.int32(), "s": pa.struct({"a": pa.int32()})})
    store.create_topic("t", schema=schema, key="id", partitions=4).push({"id": 1, "s": {"a": 1}})
    wider = {"ID": pa.decimal128(20, 2), "s": pa.struct({"a": pa.int64(), "b": pa.string()})}
    store.alter_topic("t", change_columns=wider)
    topic = store.alter_topic("t", change_columns=pa.schema([pa.field("id", wider["ID"], metadata={"note": "n"})]))
    assert topic.schema.field("id").metadata[b"note"] == b"n"
    assert topic.get(1) == {"id": 1, "s": {"a": 1, "b": None}}
    for columns in ({"id": pa.int64()}, {"id": str}, {"s": pa.struct({"a": pa.int64()})}, {"other": int}):
        with pytest.raises(jjq.SchemaMismatch):
            store.alter_topic("t", change_columns=columns)


def test_namespaces_are_stored(store, reopen):
    assert [store.create_namespace(each) for each in ("sales", "hr", "sales")] == [True, True, False]
    assert reopen().namespaces() == ["hr", "sales"]
    assert [store.delete_namespace("hr") for _ in range(2)] == [True, False]
    assert store.namespaces() == ["sales"]


def test_a_read_that_ends_before_a_replacement_reports_the_loss(store, topic):
    before = datetime.now(UTC)
    new = replace(store, b"x")
    for options in ({}, {"where": "value IS NOT NULL"}):
        with pytest.raises(jjq.DataLoss):
            new.read(end=before, **options)
    assert new.read(before, datetime.now(UTC)).read_all()["value"].to_pylist() == [b"x"]
    assert store.revert_topic("letters").read(end=before).read_all()["value"].to_pylist() == OLD


def test_an_old_handle_copies_added_columns_to_a_draft(store, reopen):
    topic = store.create_topic("t", schema={"id": int})
    reopen().topic("t").push_table(pa.table({"id": [1], "page": ["/cart"]}), merge_schema=True)
    draft = store.draft_topic("t", mode="overwrite")
    draft.push_table(topic.read())
    assert store.swap_topic(draft).read().read_all().to_pylist() == [{"id": 1, "page": "/cart"}]
