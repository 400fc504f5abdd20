"""A correction gives the same table whether its parts run in a loop or on a cluster."""

import contextlib
import datetime as dt
import pickle
import random

import pyarrow as pa
import pytest

import jjq
from jjq.access.offset_translation import translate
from jjq.columns.headers import headers_array
from jjq.plans import added_key, changed_slices, segment_reuse
from jjq.plans.work import run_payload, using_cluster
from tests.support.kept_segments import METADATA, add_segment, contents, day, load
from tests.support.kept_segments import start as start_edits
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow

EPOCH = dt.datetime.now(dt.UTC).replace(microsecond=0)


@pytest.fixture
def store(reopen):
    return reopen(maintenance=False)


def use_small_parts(monkeypatch):
    monkeypatch.setattr(segment_reuse, "_PART_BYTES", 1)
    monkeypatch.setattr(changed_slices, "_SEARCH_ROWS", 20)


class Cluster:
    """Runs each part twice, in reverse order, with another handle on the store."""

    def __init__(self, store):
        self.store, self.replies = store, []

    def __call__(self, payloads):
        replies = [run_payload(lambda: self.store, payload) for payload in reversed([*payloads, *payloads])]
        self.replies += replies
        return replies[::-1][: len(payloads)]

    @property
    def refusals(self):
        return [reason for _, reason in map(pickle.loads, self.replies) if reason]


@pytest.fixture
def cluster(reopen, store):
    return Cluster(reopen())


def load_numbers(store, draw, settings):
    topic = store.create_topic("t", schema={"n": int}, partitions=3, timestamps="producer", sync="none", **settings)
    for first in range(0, 240, 20):
        numbers = range(first, first + 20)
        add_segment(
            store,
            pa.table({"n": numbers}),
            partition=draw.randrange(3),
            keys=pa.array([b"%d" % n for n in numbers]),
            headers=headers_array([[("n", b"%d" % n)] for n in numbers]),
            timestamps=pa.array([EPOCH + dt.timedelta(seconds=n) for n in numbers]),
        )
    return topic


def correct(store, draw):
    kind = draw.choice(["delete", "overwrite", "edit", "edit"])
    where = draw.choice([f"n IN {tuple(range(3, 240, 7))}", "n >= 30 AND n < 170", "n IN (0, 65, 130, 239)"])
    if kind == "delete":
        return store.delete_rows("t", where)
    if kind == "overwrite":
        rows = [{"n": n, "_key": b"%d" % n, "_timestamp": EPOCH + dt.timedelta(days=1)} for n in (31, 99)]
        return store.overwrite_topic("t", rows, "n >= 30 AND n < 170") and None
    records = contents(store).select(["_partition", "_offset"]).to_pylist()
    chosen = sorted(tuple(record.values()) for record in draw.sample(records, draw.choice([8, len(records) // 2])))
    return start_edits(
        store, [(*position, draw.choice([None, 1000])) for position in chosen], pa.array([], "int64")
    )().rows


def run_history(store, seed, context):
    """Return the states after some corrections: results, records, ages, and where earlier readers would continue."""
    draw = random.Random(seed)
    settings = [{}, {"retention": "30 days"}, {"cleanup_policy": "compact"}][seed % 3]
    topic = load_numbers(store, draw, settings)
    load_times = sorted(segment.appended_at for segment in topic.segments() if segment.rows)
    states = []
    for _ in range(3):
        old_topic = store.topic("t")
        old_row, positions = (
            old_topic.row,
            [(each.partition, n) for each in old_topic.offsets() for n in range(each.end + 1)],
        )
        with context():
            result = correct(store, draw)
        topic = store.topic("t")
        ages = [
            sum(time <= segment.appended_at for time in load_times)
            for segment in topic.segments()
            for _ in range(segment.rows if "retention" in settings else 0)
        ]
        translated = [translate(topic.row, old_row, *position) for position in positions]
        states.append((result, topic.read(metadata=METADATA).read_all().to_pylist(), ages, translated))
    assert_intact(store)
    store.delete_topic("t")
    return states


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(12))
def test_generated_corrections_agree(store, cluster, monkeypatch, seed):
    expected = run_history(store, seed, contextlib.nullcontext)
    use_small_parts(monkeypatch)
    assert run_history(store, seed, contextlib.nullcontext) == expected
    assert run_history(store, seed, lambda: using_cluster(cluster)) == expected
    assert (len(cluster.replies) > 6, cluster.refusals) == (True, [])


def test_a_small_correction_starts_no_job(store, cluster):
    load(store)
    with using_cluster(cluster):
        assert store.delete_rows("t", "n = 5") == 6
        store.alter_topic("t", key=["day", "n"])
    assert cluster.replies == []


def test_replies_do_not_grow_with_the_rows(store, cluster, monkeypatch):
    use_small_parts(monkeypatch)
    store.create_topic("t", schema={"n": int})
    for _ in range(4):
        add_segment(store, pa.table({"n": range(50_000)}))
    with using_cluster(cluster):
        assert store.delete_rows("t", "n >= 10000") == 160_000
    assert 0 < max(map(len, cluster.replies)) < 1000


@pytest.mark.core
def test_an_added_key_gives_the_same_records(store, cluster, monkeypatch):
    def keyed_records():
        load_numbers(store, random.Random(1), {})
        store.alter_topic("t", key="n", partitions=4)
        records = contents(store).to_pylist()
        store.delete_topic("t")
        return records

    expected = keyed_records()
    use_small_parts(monkeypatch)
    with using_cluster(cluster):
        assert keyed_records() == expected
    assert (len(expected), len(cluster.replies), cluster.refusals) == (240, 26, [])


@pytest.mark.sampled(9)
@pytest.mark.parametrize("is_sent", [False, True])
@pytest.mark.parametrize("last_key", [1000, 0, None], ids=["unique", "repeated", "null"])
def test_keys_are_checked_once_and_a_refusal_stages_no_bytes(store, cluster, monkeypatch, last_key, is_sent):
    def record_files(new_stage, draft, batches, files, stage_records=segment_reuse.stage_records):
        stage_records(new_stage, draft, batches, files)
        staged_files.extend(files)

    def record_check(check, checking_store, run_check=added_key._KeyCheck.__call__):
        checks_on_driver.append(checking_store is store)
        return run_check(check, checking_store)

    staged_files = []
    checks_on_driver = []
    load_numbers(store, random.Random(1), {})
    add_segment(store, pa.table({"n": pa.array([last_key], pa.int64())}), partition=2)
    use_small_parts(monkeypatch)
    monkeypatch.setattr(segment_reuse, "stage_records", record_files)
    monkeypatch.setattr(added_key._KeyCheck, "__call__", record_check)
    with using_cluster(cluster) if is_sent else contextlib.nullcontext():
        if last_key == 1000:
            store.alter_topic("t", key="n")
            assert sum(file.length for file in staged_files) > 0
        else:
            with pytest.raises(jjq.InvalidArgument) as refusal:
                store.alter_topic("t", key="n")
            assert refusal.value.details["topic"] == "t"
            assert sum(file.length for file in staged_files) == 0
    assert checks_on_driver == ([False, False] if is_sent else [True])  # this cluster runs each part twice


@pytest.mark.parametrize("is_sent", [False, True])
def test_row_appended_after_the_key_check_is_a_conflict_and_stays(store, cluster, monkeypatch, is_sent):
    def append_before_the_copy(store, parts, run_all=added_key.run_all, **options):
        if isinstance(parts[0], segment_reuse.SegmentRewrite):
            cluster.store.topic("t").push({"n": 0})
        return run_all(store, parts, **options)

    load_numbers(store, random.Random(1), {})
    use_small_parts(monkeypatch)
    monkeypatch.setattr(added_key, "run_all", append_before_the_copy)
    with using_cluster(cluster) if is_sent else contextlib.nullcontext(), pytest.raises(jjq.CommitConflict):
        store.alter_topic("t", key="n")
    assert not store.topic("t").key
    assert sorted(contents(store)["n"].to_pylist()) == [0, *range(240)]


def test_an_error_in_a_part_keeps_its_class_and_changes_nothing(store, cluster, monkeypatch):
    def refuse_rows(*_):
        raise jjq.InvalidArgument("a row is invalid")

    use_small_parts(monkeypatch)
    before = load(store).id
    monkeypatch.setattr(segment_reuse, "stage_records", refuse_rows)
    with using_cluster(cluster), pytest.raises(jjq.InvalidArgument):
        store.alter_topic("t", key=["day", "n"])
    assert cluster.refusals
    with using_cluster(cluster), pytest.raises(jjq.InvalidArgument):
        store.alter_topic("t", key="n")
    assert (store.topic("t").id, "drafts" in store.topic("t").describe()) == (before, False)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("reply", ["none", "refusal"])
def test_parts_that_the_cluster_cannot_run_are_run_here(store, monkeypatch, caplog, tmp_path, reply):
    def cluster(payloads):
        return [
            run_payload(lambda: jjq.open(tmp_path / "missing", create=False), payload) if reply == "refusal" else b""
            for payload in payloads
        ]

    use_small_parts(monkeypatch)
    load(store)
    with using_cluster(cluster):
        assert store.delete_rows("t", "n > 0") == 6 * 299
    assert contents(store)["day"].to_pylist() == list(range(6))
    assert {record.levelname for record in caplog.records} == {"WARNING"}


RACES = {
    "append": lambda store: store.topic("t").push_table(day(6)),
    "delete": lambda store: store.delete_rows("t", "day = 1"),
    "column": lambda store: store.alter_topic("t", add_columns={"note": str}),
    "overwrite": lambda store: store.overwrite_topic("t", day(9)),
    "trim": lambda store: store.topic("t").trim(before={0: 400}),
    "maintenance": lambda store: store.maintain(grace_us=0),
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("race", RACES)
def test_a_write_during_the_job_has_the_outcome_that_it_has_in_a_loop(store, cluster, monkeypatch, race):
    def outcome(context):
        load(store)
        pending.append(RACES[race])
        try:
            with context:
                result = store.delete_rows("t", "n > 0")
        except jjq.JjqError as error:
            result = type(error)
        rows = contents(store).select(["day", "n", "_offset"]).to_pylist()
        store.delete_topic("t")
        return result, rows

    def race_and_run(*arguments, run_all=segment_reuse.run_all, **options):
        while pending:
            pending.pop()(cluster.store)
        return run_all(*arguments, **options)

    pending = []
    use_small_parts(monkeypatch)
    monkeypatch.setattr(segment_reuse, "run_all", race_and_run)
    assert outcome(using_cluster(cluster)) == outcome(contextlib.nullcontext())


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_files_of_lost_attempts_are_removed_when_the_statement_ends(tmp_path, monkeypatch, is_cancelled):
    def run_job(payloads):
        replies = cluster(payloads)
        if is_cancelled:
            raise KeyboardInterrupt
        return replies

    use_small_parts(monkeypatch)
    monkeypatch.setattr(changed_slices, "_SEARCH_ROWS", 10_000)
    with jjq.open(tmp_path, maintenance=False) as store:
        load(store)
        cluster = Cluster(store)
        with using_cluster(run_job), contextlib.suppress(KeyboardInterrupt):
            store.delete_rows("t", "n > 0")
        assert len(cluster.replies) == 12
        store.erase_replaced("t")
        store.maintain(grace_us=0)
        assert len(contents(store)) == (1800 if is_cancelled else 6)
        segment_count = sum(bool(segment.rows) for segment in store.topic("t").segments())
        assert len(list(tmp_path.rglob("*.arrow"))) == segment_count
