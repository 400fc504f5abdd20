"""A correction without a key keeps the segments that it does not change."""

import datetime as dt
import random

import pyarrow as pa
import pytest

import jjq
from jjq.plans import edits, partial_swap, restoring, segment_reuse
from jjq.plans.copies import RecordScan
from tests.support.kept_segments import METADATA, ROWS, add_segment, checksums, contents, day, load
from tests.support.kept_segments import start as start_edits


@pytest.fixture
def rewritten(monkeypatch):
    """The row counts of the batches that the writer itself has read in full."""
    counts, read_whole = [], RecordScan.read_for_copy

    def counting(*arguments):
        for batch in read_whole(*arguments):
            counts.append(len(batch))
            yield batch

    monkeypatch.setattr(RecordScan, "read_for_copy", counting)
    return counts


CORRECTIONS = {
    "delete": lambda store: store.delete_rows("t", "day = 2 AND n < 10"),
    "overwrite": lambda store: store.overwrite_topic("t", day(2, 1000), "day = 2"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CORRECTIONS)
def test_only_the_segment_with_a_match_is_rewritten(store, rewritten, name):
    load(store)
    before, rows = checksums(store), contents(store).drop_columns("_offset").to_pylist()
    CORRECTIONS[name](store)
    assert sum(rewritten) == ROWS
    assert [checksum in checksums(store) for checksum in before] == [True, True, False, True, True, True]
    store.erase_replaced("t")
    assert store.maintain(grace_us=0).errors == []
    assert store.verify().ok
    after = contents(store).drop_columns("_offset").to_pylist()
    if name == "delete":
        assert after == rows[: 2 * ROWS] + rows[2 * ROWS + 10 :]
    else:
        assert after[:-ROWS] == rows[: 2 * ROWS] + rows[3 * ROWS :]
        assert [row["n"] for row in after[-ROWS:]] == list(range(1000, 1000 + ROWS))


def test_a_restore_keeps_the_segments_of_a_replaced_topic(store, rewritten):
    topic = load(store)
    before, rows, version = checksums(store), contents(store), topic.versions()[0].version
    store.overwrite_topic("t", day(9))
    store.restore_topic("t", version=version)
    assert (checksums(store), rewritten) == (before, [])
    assert contents(store).drop_columns("_offset") == rows.drop_columns("_offset")


def test_a_segment_that_compaction_merges_after_planning_is_still_copied(store, monkeypatch):
    store.create_topic("t", schema=day(0).schema)
    for number in range(10):
        add_segment(store, day(number))
    requests = segment_reuse._split_into_requests

    def after_maintenance(ordered):
        store.maintain(grace_us=0)
        return requests(ordered)

    monkeypatch.setattr(segment_reuse, "_split_into_requests", after_maintenance)
    store.delete_rows("t", "day = 4")
    assert contents(store)["day"].to_pylist() == [number for number in range(10) if number != 4 for _ in range(ROWS)]


@pytest.mark.parametrize("change", ["trim", "column"])
def test_a_change_before_the_segments_are_kept_is_a_conflict(store, monkeypatch, change):
    topic, requests = load(store), segment_reuse._split_into_requests
    topic.push({"day": 6, "n": 0})

    def after_change(ordered):
        topic.trim({0: ROWS}) if change == "trim" else store.alter_topic("t", add_columns={"more": int})
        return requests(ordered)

    monkeypatch.setattr(segment_reuse, "_split_into_requests", after_change)
    with pytest.raises(jjq.CommitConflict):
        store.delete_rows("t", "day = 4")
    assert "drafts" not in store.topic("t").describe()
    assert store.maintain(grace_us=0).errors == []
    assert store.verify().ok


def test_a_large_object_of_a_kept_segment_outlives_the_replaced_topic(store):
    topic = load(store, 1)
    topic.push_file(b"photo", {"day": 1, "n": 0})
    add_segment(store, day(2))
    store.maintain()
    store.delete_rows("t", "day = 0")
    store.erase_replaced("t")
    store.maintain(grace_us=0)
    with store.open_object(contents(store)["_headers"][0].as_py()[0]["value"]) as file:
        assert file.read() == b"photo"


def test_small_carried_segments_are_rewritten_together(store):
    def new_rows():
        for n in range(4):
            add_segment(store, day(2, n)[:1])
            store.topic("t").push({"day": 3, "n": n})
        yield from day(0).to_batches()

    load(store, 2, retention="1 day")
    store.overwrite_topic("t", pa.RecordBatchReader.from_batches(day(0).schema, new_rows()), "day = 0")
    assert [segment.rows for segment in store.topic("t").segments()] == [ROWS, 8, ROWS]
    assert contents(store)["day"].to_pylist() == [1] * ROWS + [2, 3] * 4 + [0] * ROWS


def test_only_a_draft_takes_records_and_only_from_a_topic_of_its_name(store):
    topic, other = load(store, 1), store.create_topic("other", schema=day(0).schema)
    for target in other, topic, store.draft_topic("other", mode="overwrite"):
        with pytest.raises(jjq.InvalidArgument):
            store.backend.fill_draft(target.id, topic.id, topic.plan(0, 0, ROWS))
    assert [len(contents(store, name)) for name in ("t", "other")] == [ROWS, 0]


# The comparison with a plain copy

EPOCH = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)


def build(store, draw):
    """Creates `t`, with segments of several kinds and schemas."""
    settings = draw.choice([{}, {}, {"cleanup_policy": "compact"}])
    partitions = draw.choice([1, 3])
    store.create_topic("t", schema={"n": pa.int32()}, partitions=partitions, sync="none", **settings)
    draft = store.draft_topic("t", mode="overwrite")  # only a draft takes timestamps
    for step in range(8):
        numbers = range(step * 20, step * 20 + 20)
        times = [EPOCH + dt.timedelta(seconds=n + draw.choice([0, 0, 0, -30, 30])) for n in numbers]
        keys = pa.array([b"%d" % (n if draw.random() < 0.97 else n // 2) for n in numbers])
        with store.stage() as stage:
            stage.write(draft, pa.table({"n": pa.array(numbers, pa.int32())}), keys=keys, timestamps=pa.array(times))
            store.commit(stage.finish())
    topic = store.swap_topic(draft)
    if draw.random() < 0.3:
        topic = store.alter_topic("t", add_columns={"more": str})
    for n in range(160, 160 + draw.randrange(6)):
        topic.push({"n": n}, key=b"%d" % n, headers={"h": b"%d" % n})
        if draw.random() < 0.4:
            add_segment(store, pa.table({"n": pa.array([n + 10], pa.int32())}), keys=pa.array([b"x%d" % n]))
    if not settings and draw.random() < 0.3:
        topic.trim({bounds.partition: min(bounds.end, draw.randrange(30)) for bounds in topic.offsets()})
    return topic


def correct(store, draw):
    topic, chosen = store.topic("t"), sorted(draw.sample(range(166), draw.choice([1, 2, 5])))
    where, kind = (
        f"n IN ({', '.join(map(str, chosen))})",
        draw.choice(["delete", "overwrite", "dated", "edit", "restore"]),
    )
    if kind == "delete":
        store.delete_rows("t", where)
    elif kind == "restore":
        store.restore_topic(
            "t", {bounds.partition: draw.randint(bounds.start, bounds.end) for bounds in topic.offsets()}
        )
    elif kind == "edit" and topic.schema.names == ["n"]:
        rows = topic.read(metadata=METADATA, where=where).read_all().to_pylist()
        changes = [(row["_partition"], row["_offset"], draw.choice([None, -row["n"]])) for row in rows]
        start_edits(store, changes, pa.array([], pa.int32()))()
    else:
        rows = [dict.fromkeys(topic.schema.names) | {"n": n, "_key": b"%d" % n} for n in chosen]
        for row in rows if kind == "dated" else ():
            row["_timestamp"] = EPOCH + dt.timedelta(seconds=draw.randrange(-50, 250))
        store.overwrite_topic("t", rows, where)


def outcome(store, seed):
    """The records and versions after two corrections, without the times that the store assigned."""
    draw, found = random.Random(seed), []
    build(store, draw)
    for _ in range(2):
        try:
            correct(store, draw)
        except (jjq.InvalidArgument, jjq.DataLoss) as error:
            found.append(error.code)
        rows, version = contents(store).to_pylist(), store.topic("t").versions()[0]
        found += [row | {"_timestamp": min(row["_timestamp"], EPOCH + dt.timedelta(days=1))} for row in rows]
        found.append((version.operation, version.rows_added, version.rows_removed))
    assert store.verify().ok
    store.delete_topic("t")
    return found


class Everything:
    def __contains__(self, _):
        return True


def copy_every_slice(store, draft, records, files, changed_slices=(), *arguments, **options):
    return segment_reuse.copy_records(store, draft, records, files, Everything(), *arguments, **options)


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))])
def test_kept_segments_give_the_same_records_as_a_plain_copy(store, monkeypatch, seed):
    monkeypatch.setattr(segment_reuse, "_REQUEST_FILES", 7)
    kept = outcome(store, seed)
    for module in (edits, partial_swap, restoring):
        monkeypatch.setattr(module, "copy_records", copy_every_slice)
    assert kept == outcome(store, seed)
