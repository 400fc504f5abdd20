"""A revert copies the replaced topic to later offsets. It loses nothing, and writes no sealed segment again."""

import io
import json
import os
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.swaps import hidden_topics, inherited_past, reverts, shifted_copies
from jjq.engine.write import staging
from jjq.format.sealed import SealedWriter
from jjq.storage.upkeep import STAGED_US
from tests.support.cold import evict_everything, maintain
from tests.support.costs import counting
from tests.support.reverts import STATES, History, replace_all_rows
from tests.support.stores import assert_intact, flip
from tests.support.tables import pass_history, small_snapshots
from tests.support.versions import create, rebuild, staged

_IN_BUCKET = [pytest.param(kind, marks=pytest.mark.slow) for kind in ("archived", "evicted", "shared")]
every_store = pytest.mark.parametrize("kind", ["directory", *_IN_BUCKET])


@pytest.fixture
def kind():
    return "directory"


@pytest.fixture
def store(kind, tmp_path, request):
    location = request.getfixturevalue("shared").url if kind == "shared" else tmp_path / "store"
    with jjq.open(location, maintenance=False) as opened:
        if kind in ("archived", "evicted"):
            opened.set_cold_store(request.getfixturevalue("bucket").url)
        yield opened


@pytest.fixture
def written_rows(monkeypatch):
    """The row count of each sealed file that is written, including snapshots."""
    counts = []

    def finish(writer, *arguments, finish=SealedWriter.finish):
        counts.append(writer.rows)
        return finish(writer, *arguments)

    monkeypatch.setattr(SealedWriter, "finish", finish)
    return counts


def settle(store, kind):
    if kind == "evicted":
        evict_everything(store)
    elif kind == "archived":
        maintain(store)


def sealed_files(topic):
    return [
        (segment.partition, segment.checksum, segment.bytes, segment.appended_at, segment.local)
        for segment in topic.segments()
        if segment.state == "sealed"
    ]


@pytest.mark.slow
@pytest.mark.sampled(6)
@every_store
@pytest.mark.parametrize("state", STATES)
def test_revert_keeps_every_answer_and_writes_only_bases_and_unsealed_rows(store, kind, state, written_rows):
    history = STATES[state](store)
    settle(store, kind)
    original = history.topic
    answers = history.answers()
    files = sealed_files(original)
    unsealed_rows = sum(segment.rows for segment in original.segments() if segment.state != "sealed")
    base_rows = sum(snapshot.rows for snapshot in store.context.catalog.snapshots.base_snapshots(original.id))
    old_end = replace_all_rows(store).offsets()[0].end

    written_rows.clear()
    topic = store.revert_topic("t")
    assert sum(written_rows) == unsealed_rows + base_rows
    assert set(files) <= set(sealed_files(topic))
    assert topic.read(metadata=["_offset"], partitions=[0]).read_all()["_offset"][0].as_py() >= old_end
    assert history.answers() == answers

    store.revert_topic("t")
    assert store.topic("t").read().read_all().to_pydict() == {"other": ["mistake"]}
    store.revert_topic("t")
    store.erase_replaced("t")
    assert history.answers() == answers
    maintain(store)
    assert history.answers() == answers
    assert_intact(store)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["altered", "missing keys", "sequenced base"])
def test_rebuilt_catalog_has_the_copy(store, state):
    history = STATES[state](store)
    answers = history.answers()
    replace_all_rows(store)
    store.revert_topic("t")
    store.erase_replaced("t")
    store.close()
    with rebuild(Path(store.location)) as history.store:
        rebuilt_answers = history.answers()
        assert_intact(history.store)
    for name in ("definition", "starts", "log", "table"):
        assert rebuilt_answers[name] == answers[name]


def read_ids(topic, *arguments, **options):
    return topic.read(*arguments, **options).read_all()["id"].to_pylist()


def overwrite_and_revert(store, where=None):
    store.overwrite_topic("t", [{"id": 99}], where)
    return store.revert_topic("t")


@pytest.mark.slow
@pytest.mark.parametrize("where", [None, "id >= 5", "id = 99"], ids=["replacement", "correction", "load"])
def test_offset_below_an_earlier_trim_is_still_a_loss(store, where):
    topic = store.create_topic("t", schema={"id": int})
    topic.push_table(pa.table({"id": range(6)}))
    topic.trim(3)
    for _ in range(2):
        topic = overwrite_and_revert(store, where)
        for offset in (0, 2):
            with pytest.raises(jjq.DataLoss):
                read_ids(topic, offset)
        assert read_ids(topic, 2, on_data_loss="skip") == [3, 4, 5]
        assert read_ids(topic, 3) == [3, 4, 5]
        assert read_ids(topic) == [3, 4, 5]


@pytest.mark.slow
def test_offset_below_a_start_that_only_moved_is_no_loss(store):
    store.create_topic("t", schema={"id": int}).push_table(pa.table({"id": range(3)}))
    store.delete_rows("t", "id = 1")
    assert read_ids(overwrite_and_revert(store), 0) == [0, 2]
    store.overwrite_topic("t", [{"id": 7}])
    assert read_ids(overwrite_and_revert(store), 0) == [7]


@pytest.mark.slow
def test_version_is_readable_after_many_reverts(store):
    topic = store.create_topic("t", schema={"id": int}, sync="none")
    topic.push({"id": 1})
    version = topic.versions()[0].version
    for _ in range(8):
        topic = overwrite_and_revert(store)
    store.erase_replaced("t")
    assert read_ids(topic, version=version) == [1]
    assert read_ids(store.restore_topic("t", version=version)) == [1]


@pytest.mark.slow
def test_copy_forgets_its_oldest_originals_at_a_size_limit(store, monkeypatch):
    monkeypatch.setattr(inherited_past, "_MAX_ORIGINALS_BYTES", 1000)
    topic = store.create_topic("t", schema={"id": int}, sync="none")
    versions = []
    for number in range(8):
        topic.push({"id": number})
        versions.append(topic.versions()[0].version)
        topic = overwrite_and_revert(store)
    store.erase_replaced("t")
    assert len(json.dumps(topic.row.revert.copy_of)) < 1100
    assert read_ids(topic, version=versions[4]) == [0, 1, 2, 3, 4]
    with pytest.raises(jjq.DataLoss):
        read_ids(topic, version=versions[0])


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_range_that_ends_before_the_creation_is_still_empty(store, key):
    before_creation = datetime(2020, 1, 1, tzinfo=UTC)
    store.create_topic("t", schema={"id": int}, key=key).push({"id": 1})
    for _ in range(2):
        replace_all_rows(store)
        topic = store.revert_topic("t")
        assert read_ids(topic, end=before_creation) == []
        with pytest.raises(jjq.DataLoss):
            store.restore_topic("t", time=before_creation)
        store.erase_replaced("t")


def test_copy_of_a_replacement_refuses_a_time_of_its_predecessor(store):
    store.create_topic("t", schema={"id": int}).push({"id": 1})
    before_replacement = datetime.now(UTC)
    store.overwrite_topic("t", [{"id": 2}])
    with pytest.raises(jjq.DataLoss):
        read_ids(overwrite_and_revert(store), end=before_replacement)


def test_revert_adds_no_file_to_a_directory(store):
    STATES["altered"](store)
    replace_all_rows(store)

    def inodes():
        return {path.stat().st_ino for path in Path(store.location).glob("topics/*/*/*.arrow*")}

    before = inodes()
    store.revert_topic("t")
    assert inodes() == before


@pytest.mark.slow
@every_store
def test_delete_in_a_base_still_hides_a_late_change(store, kind):
    STATES["sequenced base"](store)
    settle(store, kind)
    replace_all_rows(store)
    topic = store.revert_topic("t")
    store.erase_replaced("t")
    topic.push({"id": 4, "n": 99})
    assert topic.get(4) is None
    pass_history(store)
    assert topic.get(4) is None
    topic.push({"id": 4, "n": 101})
    assert topic.get(4) == {"id": 4, "n": 101}


@pytest.mark.sampled(2)
@every_store
def test_large_objects_of_the_base_and_the_log_outlive_the_replaced_topic(store, kind):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day")
    topic.push_file(io.BytesIO(b"in the base"), key="a")
    pass_history(store)
    assert store.context.catalog.snapshots.base_snapshots()
    topic.push_file(io.BytesIO(b"in the log"), key="b")
    settle(store, kind)
    replace_all_rows(store)
    topic = store.revert_topic("t")
    store.erase_replaced("t")
    maintain(store)
    contents = []
    for headers in topic.read(metadata=["_headers"]).read_all()["_headers"].to_pylist():
        with store.open_object(headers[-1]["value"]) as file:
            contents.append(file.read())
    assert contents == [b"in the base", b"in the log"]


@every_store
def test_writer_batch_is_still_a_repeat(store):
    create(store)
    store.commit(staged(store, 1), "loader", 1)
    replace_all_rows(store)
    topic = store.revert_topic("t")
    store.erase_replaced("t")
    store.commit(staged(store, 1), "loader", 1)
    assert topic.read().read_all()["id"].to_pylist() == [1]


@pytest.mark.slow
def test_maintenance_builds_the_cache_of_the_copy(store):
    STATES["base"](store).write(*range(20, 60))
    replace_all_rows(store)
    topic = store.revert_topic("t")
    with small_snapshots():
        maintain(store)
    snapshots = store.context.catalog.snapshots.list_current(topic.id)
    assert [snapshot.is_base for snapshot in snapshots] == [True, False] * 2


@pytest.mark.slow
def test_recreated_pipe_continues_within_the_base(store):
    source = store.create_topic("t", cleanup_policy="compact", history="1 day")
    source.push(b'{"id": 1}', key="1")
    store.create_pipe("t", "table", schema={"id": int})
    store.run_pipes()
    store.delete_pipe("table")
    source.push(b'{"id": 2}', key="2")
    pass_history(store)
    replace_all_rows(store)
    store.revert_topic("t")
    store.create_pipe("t", "table", schema={"id": int})
    store.run_pipes()
    assert store.topic("table").read().read_all()["id"].to_pylist() == [1, 2]


@pytest.mark.slow
def test_revert_of_a_load_keeps_the_base(store):
    history = STATES["compacted base"](store)
    answers = history.answers()
    store.overwrite_topic("t", [{"id": 50, "n": 0, "_key": b"50"}], "id = 50")
    store.revert_topic("t")
    for name in ("definition", "starts", "log", "table"):
        assert history.answers()[name] == answers[name]


@pytest.mark.slow
def test_damaged_sealed_segment_stays_damaged(store):
    segment = STATES["plain"](store).topic.segments()[0]
    replace_all_rows(store)
    flip(Path(segment.path), segment.bytes // 2)
    store.revert_topic("t")
    store.erase_replaced("t")
    assert [problem.topic for problem in store.verify().problems] == ["t"]


@pytest.mark.slow
@pytest.mark.parametrize("file", ["segment", "base"])
def test_missing_file_refuses_the_revert_until_a_repair(store, file):
    topic = STATES["base"](store).topic
    base_snapshot = store.context.catalog.snapshots.base_snapshots()[0]
    path = topic.segments()[0].path if file == "segment" else topic.directory(0) / f"{base_snapshot.uuid}.arrow"
    mistake = replace_all_rows(store)
    store.close()
    os.remove(path)
    with jjq.open(store.location, maintenance=False) as reopened:
        with pytest.raises(jjq.DamagedSegment, match="jjq repair"):
            reopened.revert_topic("t")
        assert reopened.topic("t").id == mistake.id
        assert [hidden["kind"] for hidden in reopened.stats()["hidden"]] == ["replaced"]
    recovery.repair(store.location)
    with jjq.open(store.location, maintenance=False) as reopened:
        topic = reopened.revert_topic("t")
        assert len(topic.table(on_data_loss="skip")) > 0
        with pytest.raises(jjq.DataLoss):
            topic.table()


def run_once_before(monkeypatch, owner, name, action):
    original = getattr(owner, name)

    def run(*arguments, **options):
        monkeypatch.setattr(owner, name, original)
        action()
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, run)


@pytest.mark.slow
@pytest.mark.sampled(2)
@every_store
@pytest.mark.parametrize("step", ["_copy_bases", "_copy_segments"])
def test_revert_copies_again_if_the_base_moves_meanwhile(store, monkeypatch, step):
    history = STATES["base"](store)
    table = history.answers()["table"]
    replace_all_rows(store)

    def move_base():
        with monkeypatch.context() as patch:
            patch.setattr(hidden_topics, "reap", lambda *_: None)
            with Maintenance(store.context, now=store.context.now_us() + 2 * DAY_US, grace_us=0) as later:
                later.run()
        assert later.report.expired

    run_once_before(monkeypatch, shifted_copies, step, move_base)
    store.revert_topic("t")
    assert history.answers()["table"] == table
    assert {hidden["kind"] for hidden in store.stats()["hidden"]} == {"replaced"}


@pytest.mark.slow
def test_maintenance_leaves_a_base_that_the_catalog_does_not_have_yet(store, monkeypatch):
    history = STATES["base"](store)
    answers = history.answers()
    replace_all_rows(store)
    run_once_before(monkeypatch, store.context.catalog.snapshots, "replace", lambda: maintain(store))
    store.revert_topic("t")
    assert history.answers() == answers


@pytest.mark.slow
@pytest.mark.parametrize("change", ["erase", "redact", "replace", "revert"])
def test_change_during_the_copy_is_a_conflict(store, monkeypatch, change):
    History(store).write(1, 2)
    store.overwrite_topic("t", [{"id": 3, "n": 3}])
    actions = {
        "erase": lambda: store.erase_replaced("t"),
        "redact": lambda: store.redact("t", "id = 1"),
        "replace": lambda: replace_all_rows(store),
        "revert": lambda: store.revert_topic("t"),
    }
    current_ids = []

    def act():
        actions[change]()
        current_ids.append(store.topic("t").id)

    run_once_before(monkeypatch, reverts.swap, "swap", act)
    with pytest.raises(jjq.CommitConflict):
        store.revert_topic("t")
    assert [store.topic("t").id] == current_ids


class Killed(BaseException):
    pass


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", _IN_BUCKET)
@pytest.mark.parametrize("step", ["bases", "catalog", "commit", "swap"])
def test_revert_that_dies_leaves_nothing_in_the_bucket(store, kind, bucket, monkeypatch, step):
    history = STATES["base"](store)
    settle(store, kind)
    answers = history.answers()
    mistake = replace_all_rows(store)
    owner, name = {
        "bases": (shifted_copies, "_copy_bases"),
        "catalog": (store.context.catalog.snapshots, "replace"),
        "commit": (staging, "commit"),
        "swap": (reverts.swap, "swap"),
    }[step]
    with monkeypatch.context() as patch:

        def die():
            patch.setattr(shifted_copies.topics, "delete", lambda *_: None)
            patch.setattr(store.context.storage.copier, "discard", lambda *_: None)
            raise Killed

        run_once_before(patch, owner, name, die)
        with pytest.raises(Killed):
            store.revert_topic("t")
    assert store.topic("t").id == mistake.id
    (draft_id,) = [hidden["id"] for hidden in store.stats()["hidden"] if hidden["kind"] == "draft"]
    store.revert_topic("t")
    assert history.answers() == answers
    for _ in range(2):
        with Maintenance(store.context, now=store.context.now_us() + 2 * STAGED_US, grace_us=0) as later:
            later.run()
    assert [key for key in bucket.sizes() if draft_id in key and not key.endswith(".json")] == []
    assert_intact(store)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["shared"])
def test_round_trips_do_not_grow_with_the_partitions(store, written_rows):
    round_trips = []
    for partitions in (2, 100):
        topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day", partitions=partitions)
        rows = pa.table({"id": range(2000)})
        topic.push_table(rows)
        pass_history(store)
        with store.stage() as stage:
            stage.write(topic, rows)
            store.commit(stage.finish())
        replace_all_rows(store)
        written_rows.clear()
        with counting() as costs:
            store.revert_topic("t")
        assert sum(written_rows) == 2000  # the bases, but not the members of the pack
        round_trips.append(costs.round_trips)
        store.delete_topic("t")
    assert round_trips[1] <= round_trips[0] + 20, round_trips
