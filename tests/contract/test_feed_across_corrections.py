"""The change feed of a table without a key crosses corrections and replacements."""

import itertools
import random
from collections import Counter

import pyarrow as pa
import pytest

import jjq
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.scans import feed_reading, feed_route, source
from jjq.scans.scan import Scan
from tests.readers.model import moment
from tests.support import kept_segments
from tests.support.continued_topics import before_swap, rows
from tests.support.crossing_feeds import as_end, create, feed, signed, starts

__all__ = ["before_swap"]
COMMITS = ["_commit_version", "_commit_timestamp"]


@pytest.fixture
def store(reopen):
    return reopen(maintenance=False)


def update(store, offset, value, inserts=(99,)):
    kept_segments.start(store, [(0, offset, value)], list(inserts))()


def replace_with(store, table, **definition):
    draft = store.draft_topic("t", schema=table.schema, history="1d", **definition)
    draft.push_table(table, partition=draft.partitions - 1)
    return store.swap_topic(draft)


CHANGES = {
    "delete": (lambda store: store.delete_rows("t", "n = 2"), "-2"),
    "reload": (lambda store: store.overwrite_topic("t", rows(2, 3), "n BETWEEN 2 AND 3"), "-2 +2 +3"),
    "update": (lambda store: update(store, 0, 10), "<1 >10 +99"),
    "overwrite": (lambda store: store.overwrite_topic("t", rows(7)), "-1 -2 -4 +7"),
    "truncate": (lambda store: store.swap_topic(store.draft_topic("t", mode="overwrite")), "-1 -2 -4"),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_every_kind_of_start_crosses_a_change(store, change, caplog):
    run, expected = CHANGES[change]
    topic = create(store, 1, 2)
    positions = starts(store)
    topic.push({"n": 4})
    run(store)
    store.topic("t").push({"n": 5})
    for start in positions:
        assert feed(store, **start) == f"+4 {expected} +5"
    assert feed(store, starting_version=0) == f"+1 +2 +4 {expected} +5"
    assert caplog.text == ""


def test_revert_deletes_the_old_rows_and_inserts_the_new_ones(store):
    create(store, 1, 2)
    positions = starts(store)
    store.delete_rows("t", "n = 1")
    store.revert_topic("t").push({"n": 3})
    for start in positions:
        assert feed(store, **start) == "-1 -2 +1 +2 +3"


def test_point_from_before_a_reverted_change_needs_no_replaced_topic(store):
    topic = create(store, 1, 2)
    point = jjq.ReadPoint.of(topic)
    topic.push({"n": 3})
    store.delete_rows("t", "n = 1")
    store.revert_topic("t")
    store.erase_replaced("t")
    assert feed(store, point) == "+3"


def test_version_and_time_of_a_correction_begin_with_its_rows(store):
    create(store, 1, 2)
    topic = store.overwrite_topic("t", rows(2, 2), "n = 2")
    topic.push({"n": 3})
    changes = topic.change_feed(starting_version=0, metadata=COMMITS).read_all().to_pylist()
    assert [row["_commit_version"] for row in changes] == [1, 1, 2, 2, 2, 3]
    time = changes[2]["_commit_timestamp"]
    assert feed(store, starting_version=2) == feed(store, time) == "-2 +2 +2 +3"
    assert feed(store, starting_version=2, ending_version=2) == "-2 +2 +2"
    assert feed(store, changes[0]["_commit_timestamp"], time) == "+1 +2"


def test_carried_over_append_comes_once_before_the_correction(store, before_swap):
    create(store, 1, 2)
    positions = starts(store)
    before_swap(lambda: store.topic("t").push({"n": 3}))
    store.overwrite_topic("t", rows(1), "n = 1")
    for start in positions:
        assert feed(store, **start) == "+3 -1 +1"


def test_offsets_and_earliest_mean_the_current_topic(store):
    topic = create(store, 1, 2, 3)
    point = jjq.ReadPoint.of(topic)
    store.overwrite_topic("t", rows(1, 1), "n = 1")
    assert feed(store) == "+2 +3 +1 +1"
    assert feed(store, 3) == "+1 +1"
    assert feed(store, point, 5) == "-1 +1 +1"
    with pytest.raises(jjq.InvalidArgument):
        feed(store, point, 4)
    for end in ({"end": point}, {"ending_version": 1}):
        with pytest.raises(jjq.DataLoss):
            feed(store, **end)
        assert feed(store, starting_version=0, **end) == "+1 +2 +3"


def test_end_in_an_earlier_topic_than_the_start_is_refused(store):
    first_point = jjq.ReadPoint.of(create(store, 1, 2))
    store.delete_rows("t", "n = 1")
    second_point = jjq.ReadPoint.of(store.topic("t"))
    store.delete_rows("t", "n = 2")
    with pytest.raises(jjq.InvalidArgument):
        feed(store, second_point, first_point)


def test_handle_from_before_a_correction_reads_the_current_feed(store):
    topic = create(store, 1, 2)
    point = jjq.ReadPoint.of(topic)
    store.delete_rows("t", "n = 1")
    store.overwrite_topic("t", rows(3))
    assert signed(topic.change_feed(point)) == "-1 -2 +3"
    assert signed(topic.change_feed()) == "+3"
    with pytest.raises(jjq.TopicDeleted):
        topic.change_feed(1)


def test_read_point_switches_a_handle_from_before_a_correction(store):
    topic = create(store, 1, 2, 3)
    start = jjq.ReadPoint.of(topic)
    for number in (1, 2):
        store.delete_rows("t", f"n = {number}")
        end = jjq.ReadPoint.of(topic)
        assert end == jjq.ReadPoint.of(store.topic("t"))
        assert signed(topic.change_feed(start, end)) == f"-{number}"
        start = end

    store.overwrite_topic("t", rows(7))
    with pytest.raises(jjq.TopicDeleted):
        jjq.ReadPoint.of(topic)
    topic = store.topic("t")
    assert signed(topic.change_feed(start, jjq.ReadPoint.of(topic))) == "-3 +7"


def test_read_point_of_a_dropped_table_gets_no_advice_about_history(store):
    point = jjq.ReadPoint.of(create(store, 1))
    store.delete_topic("t")
    create(store, 2, 3)
    store.delete_rows("t", "n = 2")
    with pytest.raises(jjq.DataLoss, match="deleted") as caught:
        store.topic("t").change_feed(point)
    assert "history" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("is_planned", [False, True])
def test_correction_during_a_read_is_in_exactly_one_range(store, monkeypatch, is_planned):
    point = jjq.ReadPoint.of(create(store, 1, 2))
    store.delete_rows("t", "n = 1")
    store.topic("t").push({"n": 3})
    pending = [lambda: store.delete_rows("t", "n = 3")]
    find_route = feed_reading.find_route

    def find_and_correct(*arguments, **options):
        route = find_route(*arguments, **options)
        if pending and not is_planned:
            pending.pop()()
        return route

    monkeypatch.setattr(feed_reading, "find_route", find_and_correct)
    reader = store.topic("t").change_feed(point)
    if is_planned:
        pending.pop()()
    assert signed(reader) == ("-1 +3" if is_planned else "-1 +3 -3")


@pytest.mark.slow
def test_pinned_handle_keeps_its_feed_after_it_is_replaced(store, caplog):
    create(store, 1, 2)
    earlier_positions = starts(store)
    store.delete_rows("t", "n = 1")
    own_positions = starts(store)
    store.topic("t").push({"n": 3})
    pinned = store.topic("t").pinned()
    store.delete_rows("t", "n = 2")
    assert [signed(pinned.change_feed(**start)) for start in earlier_positions] == ["-1 +3"] * 3
    assert [signed(pinned.change_feed(**start)) for start in own_positions] == ["+3"] * 3
    assert caplog.text == ""


def test_cursor_crosses_a_correction(store):
    topic = create(store, 1, 2, 3)
    cursor = TopicPositions(topic.id, {0: StreamPosition(2, topic.offsets()[0].lineage)})
    store.delete_rows("t", "n = 1")
    assert signed(feed_reading.plan_feed(Scan(store.topic("t"), cursor, changes=True)).rows) == "+3 -1"
    assert feed_route.FeedRoutes(store.topic("t")).can_cross(cursor)
    store.erase_replaced("t")
    assert not feed_route.FeedRoutes(store.topic("t")).can_cross(cursor)


@pytest.mark.slow
def test_columns_metadata_and_filters_apply_to_every_stretch(store):
    topic = create(store, 1, 2)
    point = jjq.ReadPoint.of(topic)
    topic.push({"n": 3})
    update(store, 1, 20)
    topic = store.topic("t")
    topic.push({"n": 4})
    table = topic.change_feed(point, columns=[], metadata=["_offset", "_topic"]).read_all()
    assert table.to_pydict() == {
        "_change_type": ["insert", "update_preimage", "update_postimage", "insert", "insert"],
        "_offset": [2, 1, 1, 3, 4],
        "_topic": ["t"] * 5,
    }
    assert feed(store, point, where="n IN (2, 3, 4)") == "+3 <2 +4"
    assert feed(store, point, where="_change_type <> 'insert'") == "<2 >20"
    version = next(version.version for version in topic.versions() if version.operation != "push")
    assert feed(store, point, where=f"_commit_version = {version}") == "<2 >20 +99"


def test_old_rows_get_added_and_widened_columns(store):
    topic = create(store, schema={"n": pa.int32()})
    positions = starts(store)
    topic.push_many(rows(1, 2))
    replace_with(store, pa.table({"tag": ["a"], "n": [1 << 40]}))
    expected = {"tag": [None] * 4 + ["a"], "n": [1, 2, 1, 2, 1 << 40]}
    for start in positions:
        changes = store.topic("t").change_feed(**start).read_all()
        assert changes.drop_columns("_change_type").to_pydict() == expected
    assert feed(store, **positions[0], where="tag IS NULL AND n > 1") == "+2 -2"
    assert feed(store, **positions[0], where="tag = 'a'") == f"+{1 << 40}"


@pytest.mark.slow
def test_replacement_can_change_the_number_of_partitions(store):
    topic = create(store, 1, partitions=3)
    positions = starts(store)
    topic.push({"n": 2}, partition=2)
    replace_with(store, pa.table({"n": [3]}), partitions=1)
    replace_with(store, pa.table({"n": [4]}), partitions=2).push({"n": 5}, partition=1)
    for start in positions:
        assert feed(store, **start) == "+2 -1 -2 +3 -3 +4 +5"
        assert [feed(store, **start, partitions=[p]) for p in range(3)] == ["-1 +3 -3", "+4 +5", "+2 -2"]
        with pytest.raises(jjq.InvalidArgument):
            feed(store, **start, partitions=[3])


def test_feed_follows_a_rename_between_corrections(store):
    create(store, 1, 2)
    store.delete_rows("t", "n = 1")
    point, *_ = starts(store)
    store.overwrite_topic("t", rows(2, 2), "n = 2")
    store.rename_topic("t", "u")
    store.delete_rows("u", "n = 2")
    assert signed(store.topic("u").change_feed(**point)) == "-2 +2 +2 -2 -2"


def test_time_before_the_table_existed_gives_all_changes_and_warns(store, caplog):
    create(store, 1, 2)
    store.delete_rows("t", "n = 1")
    assert feed(store, "-1 hour") == "+1 +2 -1"
    assert len(caplog.records) == 1


def test_first_load_needs_no_replaced_topic(store):
    create(store, schema={"other": str})
    positions = starts(store)
    replace_with(store, pa.table({"n": [1]}))
    store.erase_replaced("t")
    for start in (*positions, {"starting_version": 0}):
        assert feed(store, **start) == "+1"


@pytest.mark.slow
def test_cost_follows_the_corrections_that_are_crossed(store, monkeypatch):
    create(store, *range(40))
    points = []
    for number in range(40):
        points.append(jjq.ReadPoint.of(store.topic("t")))
        store.topic("t").push({"n": 100})
        store.delete_rows("t", f"n = {number}")
    calls = Counter()
    pinned, list_versions = source.TableSource.pinned, type(store.topic("t")._log).versions

    def count_handles(topic, topic_id=None):
        calls["handles"] += topic_id is not None
        return pinned(topic, topic_id)

    def count_versions(log, *arguments):
        listed = list_versions(log, *arguments)
        calls["versions"] += len(listed)
        return listed

    monkeypatch.setattr(source.TableSource, "pinned", count_handles)
    monkeypatch.setattr(type(store.topic("t")._log), "versions", count_versions)
    for count in (1, 10, 40):
        calls.clear()
        assert feed(store, points[-count]) == " ".join(f"+100 -{n}" for n in range(40 - count, 40))
        assert calls["handles"] <= 8 * (count + 1)
        assert calls["versions"] <= 8 * count


def contents(store):
    return Counter(store.topic("t").read().read_all()["n"].to_pylist())


def change_at_random(store, draw, versions):
    topic = store.topic("t")
    numbers = [draw.randrange(12) for _ in range(draw.randrange(1, 5))]
    kind = draw.choice(["push", "push", "commit", "delete", "reload", "update", "replace", "revert", "restore", "grow"])
    records = topic.read(metadata=["_partition", "_offset"]).read_all().to_pylist()
    if kind == "delete":
        store.delete_rows("t", f"n <= {numbers[0]}")
    elif kind == "reload":
        store.overwrite_topic("t", rows(*numbers), f"n BETWEEN {min(numbers)} AND {max(numbers)}")
    elif kind == "update" and records:
        chosen = sorted(draw.sample(range(len(records)), min(3, len(records))))
        edits = [(records[i]["_partition"], records[i]["_offset"], i if i % 3 else None) for i in chosen]
        edits[0] = (*edits[0][:2], numbers[0])
        kept_segments.start(store, edits, numbers)()
    elif kind == "replace":
        settings = {"partitions": draw.randrange(1, 4), "timestamps": topic.config.timestamps}
        replace_with(store, pa.table({"n": numbers}), **settings)
    elif kind == "revert" and topic.row.tenure.last_replaced_at:
        store.revert_topic("t", force=True)
    elif kind == "restore":
        store.restore_topic("t", version=draw.choice(versions))
    elif kind == "grow" and not topic.row.succession.former_ends:
        store.alter_topic("t", partitions=topic.partitions + 1)
    elif kind == "commit":
        kept_segments.add_segment(store, pa.table({"n": numbers}), partition=draw.randrange(topic.partitions))
    else:
        topic.push_many(rows(*numbers), partition=draw.randrange(topic.partitions))


def apply(table, changes):
    table = table.copy()
    for row in changes:
        table[row["n"]] += 1 if row["_change_type"] in ("insert", "update_postimage") else -1
        assert table[row["n"]] >= 0, "a row was removed before it was added"
    return +table


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("seed", range(3))
def test_any_split_into_ranges_turns_the_first_table_into_the_last(store, seed, timestamps):
    draw = random.Random(seed)
    create(store, 1, 2, 3, partitions=2, timestamps=timestamps)
    states = [(contents(store), starts(store))]
    for _ in range(16):
        change_at_random(store, draw, [positions[2]["starting_version"] - 1 for _, positions in states])
        states.append((contents(store), starts(store)))
    topic = store.topic("t")
    whole_feed = topic.change_feed(starting_version=0, metadata=COMMITS).read_all().to_pylist()
    assert apply(Counter(), whole_feed) == contents(store)
    for _ in range(3):
        changes = topic.change_feed(starting_version=0, **as_end(draw.choice(states[0][1])), metadata=COMMITS)
        all_changes = changes.read_all().to_pylist()
        cuts = [states[0], *(state for state in states[1:-1] if draw.random() < 0.4), states[-1]]
        for (first_table, first_positions), (last_table, last_positions) in itertools.pairwise(cuts):
            bounds = draw.choice(first_positions) | as_end(draw.choice(last_positions))
            changes = topic.change_feed(**bounds, metadata=COMMITS).read_all().to_pylist()
            assert apply(first_table, changes) == last_table, bounds
            all_changes += changes
        assert Counter(map(str, all_changes)) == Counter(map(str, whole_feed))
    assert feed(store, moment()) == ""
