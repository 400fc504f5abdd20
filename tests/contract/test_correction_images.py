"""The rows that a change feed gives for one swap."""

import datetime as dt
import itertools
import random

import pyarrow as pa
import pytest

import jjq
from jjq.filters.language import parse_where
from jjq.filters.pruning import Filter
from jjq.scans import correction_images
from tests.support.images import changes, edit, last_swap, plan, read, start_edit
from tests.support.kept_segments import add_segment

POSITION = ("_partition", "_offset")


def numbers(values):
    return pa.table({"n": pa.array(values, pa.int64())})


def create(store, *partitions, **settings):
    topic = store.create_topic("t", schema={"n": int}, partitions=len(partitions), **settings)
    for partition, values in enumerate(partitions):
        topic.push_table(numbers(values), partition=partition)
    return topic


def deletes(*values):
    return [(value, "delete") for value in values]


def inserts(*values):
    return [(value, "insert") for value in values]


def rows_by_position(store):
    rows = store.topic("t").read(metadata=POSITION).read_all().to_pylist()
    return {(row["_partition"], row["_offset"]): row["n"] for row in rows}


def test_correction_gives_old_rows_at_old_offsets_and_new_rows_at_new_offsets(store):
    create(store, [0, 10, 20, 30, 40])
    edit(store, {(0, 1): {"n": 11}, (0, 3): None}, numbers([50]))
    assert changes(store, metadata=["_offset", "_topic"]) == [
        (10, "update_preimage", 1, "t"),
        (30, "delete", 3, "t"),
        (11, "update_postimage", 2, "t"),
        (50, "insert", 5, "t"),
    ]


def test_commit_columns_are_those_of_the_swap(store):
    create(store, [1, 2])
    store.overwrite_topic("t", numbers([2]), "n = 2")
    version = last_swap(store).after
    time = pa.scalar(version.timestamp, pa.timestamp("us", "UTC")).as_py()
    assert changes(store, columns=[], metadata=["_commit_timestamp", "_offset", "_commit_version"]) == [
        ("delete", 1, time, version.version),
        ("insert", 2, time, version.version),
    ]


@pytest.mark.slow
def test_appends_during_and_after_a_correction_are_not_its_changes(store):
    topic = create(store, [1, 2])
    commit = start_edit(store, {(0, 0): None}, numbers([4]))
    topic.push_table(numbers([3]))
    commit()
    topic.push_table(numbers([5]))
    assert changes(store) == deletes(1) + inserts(4)


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(3))
def test_generated_swaps_agree_with_a_model(store, seed, monkeypatch):
    monkeypatch.setattr(correction_images, "_ROUND_PARTS", 3)
    monkeypatch.setattr(correction_images, "_GAP_BYTES", 64)
    generator = random.Random(seed)
    new_values = itertools.count()
    store.create_topic("t", schema={"n": int}, partitions=2, history="1 day", sync="none")
    expected_changes = []
    for step in range(4):
        for partition in (0, 1, generator.randrange(2)):
            add_segment(
                store, numbers(list(itertools.islice(new_values, generator.randint(1, 30)))), partition=partition
            )
        if step == 0:
            store.topic("t").trim({0: generator.randrange(2)})
        old_rows = rows_by_position(store)
        added_values = list(itertools.islice(new_values, generator.randint(1, 3)))
        edits = dict.fromkeys(old_rows)
        if step == seed:
            store.overwrite_topic("t", numbers(added_values))
        else:
            share, delete_share = generator.choice([0.1, 0.5, 1]), generator.choice([0, 0.5, 1])
            positions = generator.sample(sorted(old_rows), max(1, int(share * len(old_rows))))
            edits = {at: None if generator.random() < delete_share else {"n": next(new_values)} for at in positions}
            edit(store, edits, numbers(added_values))
        types = dict.fromkeys(added_values, "insert") | {row["n"]: "update_postimage" for row in edits.values() if row}
        removals = [(old_rows[at], "update_preimage" if edits[at] else "delete", *at) for at in sorted(edits)]
        additions = [(n, types[n], *at) for at, n in sorted(rows_by_position(store).items()) if n in types]
        expected_changes.append((last_swap(store), removals + additions))
    for swap, expected in expected_changes:
        assert changes(store, swap, metadata=POSITION) == expected
        parts = list(itertools.chain(*plan(store, swap)))
        assert sum(part.rows for part in parts) == len(expected)
        cuts = [(part, generator.randint(part.start, part.end)) for part in parts]
        bounds = [(part, *ends) for part, cut in cuts for ends in ((part.start, cut), (cut, part.end))]
        halves = [part.part(start, end) for part, start, end in bounds if start < end]
        assert [tuple(row.values()) for row in read(store, halves, metadata=POSITION)] == expected


def test_removed_range_is_one_part_without_a_bitmap_and_maintenance_keeps_the_plan(store):
    store.create_topic("t", schema={"n": int})
    for first in range(0, 50, 10):
        add_segment(store, numbers(range(first, first + 10)))
    store.delete_rows("t", "n >= 5 AND n < 35")
    parts = plan(store)
    ([part], []) = parts
    assert (part.start, part.end, part.rows, part.selected_by) == (5, 35, 30, None)
    assert store.maintain().errors == []
    assert plan(store) == parts
    assert changes(store) == deletes(*range(5, 35))


@pytest.mark.slow
def test_only_the_selected_partitions_are_planned(store):
    create(store, [1, 2], [3, 4, 5])
    edit(store, {(0, 0): None, (1, 0): {"n": 6}, (1, 2): None})
    rows = read(store, list(itertools.chain(*plan(store, partitions=[1]))))
    assert [row["n"] for row in rows] == [3, 5, 6]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("replace_topic", "new_values"),
    [
        pytest.param(lambda store: store.overwrite_topic("t", numbers([7])), [7], id="overwrite"),
        pytest.param(lambda store: store.delete_rows("t", "true"), [], id="truncate"),
        pytest.param(lambda store: store.restore_topic("t", {0: 3}), [2], id="restore"),
        pytest.param(lambda store: store.revert_topic("t", force=True), [1, 2, 3], id="revert"),
    ],
)
def test_replacement_deletes_the_rows_at_the_swap_and_inserts_the_new_ones(store, replace_topic, new_values):
    create(store, [1, 2, 3])
    store.delete_rows("t", "n = 3")
    store.topic("t").push_table(numbers([4]))
    store.topic("t").trim(2)
    replace_topic(store)
    store.topic("t").push_table(numbers([9]))
    assert changes(store) == deletes(2, 4) + inserts(*new_values)


@pytest.mark.slow
def test_revert_to_a_trimmed_topic_with_a_gap_in_its_offsets(store):
    create(store, [1, 2, 3], [4]).trim({0: 1})
    store.overwrite_topic("t", numbers([5]))
    store.revert_topic("t")
    assert changes(store) == deletes(5) + inserts(2, 3, 4)
    store.overwrite_topic("t", numbers([6]))
    assert changes(store) == deletes(2, 3, 4) + inserts(6)


@pytest.mark.parametrize("partitions", [1, 3])
def test_replacement_with_another_number_of_partitions(store, partitions):
    create(store, [1], [2])
    draft = store.draft_topic("t", mode="overwrite", partitions=partitions)
    draft.push_table(numbers([3]), partition=partitions - 1)
    store.swap_topic(draft)
    if partitions == 3:  # a removed partition cannot be added again
        store.alter_topic("t", partitions=4)
    assert changes(store, metadata=["_partition"]) == [
        (1, "delete", 0),
        (2, "delete", 1),
        (3, "insert", partitions - 1),
    ]


def test_correction_stays_one_after_a_rename(store):
    create(store, [1, 2, 3])
    store.delete_rows("t", "n = 2")
    swap = last_swap(store)
    store.rename_topic("t", "u")
    assert changes(store, swap, metadata=["_topic"], name="u") == [(2, "delete", "u")]


@pytest.mark.always_on("broker")  # only a broker refuses to read a column in a wider type
def test_old_rows_get_added_and_widened_columns(store):
    schema = pa.schema([("n", pa.int32()), ("point", pa.struct([("x", pa.int64())]))])
    store.create_topic("t", schema=schema).push_table(pa.table({"n": [1, 2], "point": [{"x": 1}, {"x": 2}]}, schema))
    store.delete_rows("t", "n = 1")
    wider_point = pa.struct([("x", pa.int64()), ("y", pa.int64())])
    store.alter_topic("t", change_columns=pa.schema([("n", pa.int64()), ("point", wider_point)]))
    store.alter_topic("t", add_columns={"note": str})
    assert changes(store) == [(1, {"x": 1, "y": None}, None, "delete")]
    assert changes(store, columns=["note"]) == [(None, "delete")]


def test_records_without_a_schema_keep_keys_headers_and_objects(store):
    topic = store.create_topic("t")
    topic.push(b"a", key=b"k", headers={"h": b"1"})
    topic.push(b"b")
    topic.push_file(b"large", b"c")
    store.delete_rows("t", "_offset != 1")
    assert store.maintain(grace_us=0).errors == []
    first_row, last_row = changes(store, metadata=["_key", "_headers"])
    assert first_row == (b"a", "delete", b"k", [{"key": "h", "value": b"1"}])
    assert last_row[:2] == (b"c", "delete")
    (reference,) = last_row[3]
    with store.open_object(reference["value"]) as file:
        assert file.read() == b"large"


def test_backdated_rows_are_inserts_with_their_own_timestamps(store):
    create(store, [1, 2, 3])
    time = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    store.overwrite_topic("t", pa.table({"n": [1], "_timestamp": [time]}), "n = 1")
    removal, addition = changes(store, metadata=["_timestamp"])
    assert removal[:2] == (1, "delete")
    assert removal[2] > time
    assert addition == (1, "insert", time)


@pytest.mark.slow
def test_redaction_since_erases_both_images(store):
    topic = store.create_topic("t", schema={"n": int, "secret": str})
    topic.push_table(pa.table({"n": [1, 2], "secret": ["a", "b"]}))
    edit(store, {(0, 0): {"n": 1, "secret": "c"}, (0, 1): None})
    parts = list(itertools.chain(*plan(store)))
    store.redact("t", "n = 1", columns=["secret"])
    assert [row["secret"] for row in read(store, parts)] == [None, "b", None]


@pytest.mark.sampled(6, fast=1)
@pytest.mark.parametrize(
    ("condition", "values"),
    [("n >= 1000", [1000, 1002]), ("_change_type = 'insert'", [7]), ("_partition = 0", [0, 2, 7]), ("n < 0", [])],
)
def test_filter_skips_files_and_parts_that_cannot_match(store, condition, values):
    store.create_topic("t", schema={"n": int}, partitions=2)
    add_segment(store, numbers([0, 1, 2]), partition=0)
    add_segment(store, numbers([1000, 1001, 1002]), partition=1)
    edit(store, dict.fromkeys(itertools.product((0, 1), (0, 2))), numbers([7]))
    assert store.maintain().errors == []
    fields = [pa.field("n", pa.int64()), pa.field("_change_type", pa.string()), pa.field("_partition", pa.int32())]
    predicate = parse_where(condition, {field.name: field for field in fields})
    where = Filter(predicate, {"n": "n", "_partition": "_partition"})
    removed_parts, added_parts = plan(store)
    found_values = [row["n"] for row in read(store, [*removed_parts, *added_parts], where=where)]
    assert found_values == values


def test_trim_of_only_unchanged_rows_is_no_loss(store):
    create(store, [0, 1, 2, 3, 4])
    edit(store, {(0, 0): None, (0, 3): {"n": 5}})
    store.topic("t").trim(3)
    assert changes(store) == [(0, "delete"), (3, "update_preimage"), (5, "update_postimage")]


def test_trimmed_postimage_is_a_loss_that_can_be_skipped(store):
    create(store, [0, 1, 2, 3])
    edit(store, {(0, 0): {"n": 4}, (0, 2): {"n": 5}})
    store.topic("t").trim(1)
    with pytest.raises(jjq.DataLoss) as raised:
        changes(store)
    assert (raised.value.asked, raised.value.earliest) == (0, 1)
    assert [n for n, _ in changes(store, skip=True)] == [0, 2, 5]


def test_trimmed_insert_fails_the_plan_and_an_earlier_plan(store):
    create(store, [1])
    store.overwrite_topic("t", numbers([2, 3]))
    _, added_parts = plan(store)
    store.topic("t").trim(2)
    with pytest.raises(jjq.DataLoss):
        plan(store)
    with pytest.raises(jjq.DataLoss):
        read(store, added_parts)
    assert changes(store, skip=True) == deletes(1) + inserts(3)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("is_trimmed_before", [False, True])
@pytest.mark.parametrize("condition", ["n > 0", "true"])
def test_retention_leaves_the_old_rows_of_a_correction_alone(reopen, condition, is_trimmed_before):
    store = reopen(maintenance=False)
    store.create_topic("t", schema={"n": int}, retention_segments=1)
    for values in ([1, 2], [3]):
        add_segment(store, numbers(values))
    if is_trimmed_before:
        store.topic("t").trim(1)
    store.delete_rows("t", condition)
    assert changes(store) == deletes(1, 2, 3)[is_trimmed_before:]
    assert store.maintain().errors == []
    assert changes(store) == deletes(1, 2, 3)[is_trimmed_before:]


@pytest.mark.parametrize("condition", ["n != 2", None])
def test_erased_replaced_topic_is_a_loss_that_names_history(store, condition):
    create(store, [1, 2, 3])
    store.overwrite_topic("t", numbers([4]), condition)
    removed_parts, _ = plan(store)
    store.vacuum("t", 0)
    with pytest.raises(jjq.DataLoss, match="history"):
        plan(store)
    with pytest.raises(jjq.DataLoss, match="history"):
        read(store, removed_parts)
    assert read(store, removed_parts, skip=True) == []
    assert changes(store, skip=True) == inserts(4)


@pytest.mark.parametrize("condition", ["n = 1", None])
def test_missing_new_rows_are_a_loss_that_names_retention(store, condition):
    create(store, [1, 2], history="7 days")
    store.overwrite_topic("t", numbers([1]), condition)
    store.topic("t").trim(store.topic("t").offsets()[0].end)
    with pytest.raises(jjq.DataLoss, match="retention") as caught:
        changes(store)
    assert "history" not in str(caught.value)


def test_first_load_needs_no_replaced_topic(store):
    store.create_topic("t", schema={"n": int})
    draft = store.draft_topic("t", mode="overwrite")
    draft.push_table(numbers([1]))
    store.swap_topic(draft)
    swap = last_swap(store)
    store.vacuum("t", 0)
    assert changes(store, swap) == inserts(1)
