"""A correction neither restarts the retention of the remaining records nor makes them expire sooner."""

import random

import pytest

import jjq
from jjq.base.clock import now_us
from jjq.config import DAY_US
from jjq.plans import segment_reuse
from tests.support.cold import maintain_at
from tests.support.kept_segments import ROWS, add_segment, contents, day, load


def ages(store):
    return [segment.appended_at for segment in store.topic("t").segments() if segment.rows]


def days(store):
    assert store.maintain().errors == []
    return sorted(contents(store)["day"].unique().to_pylist())


@pytest.fixture
def store(reopen):
    return reopen(maintenance=False)


@pytest.mark.slow
@pytest.mark.parametrize("where", ["day = 1 AND n = 0", "n = 0"])
def test_kept_and_rewritten_records_expire_at_their_original_time(store, location, where):
    load(store, 3, retention="1 day").push_table(day(3))
    before = ages(store)
    store.delete_rows("t", where)
    assert ages(store) == before
    maintain_at(location, before[2] + DAY_US)
    assert days(store) == [2, 3]


@pytest.mark.slow
def test_only_new_rows_and_restores_get_a_new_age(store):
    version = load(store, 3).versions()[0].version
    before = ages(store)
    store.overwrite_topic("t", day(3), "day = 3")
    store.revert_topic("t")
    assert ages(store) == before
    store.overwrite_topic("t", day(1), "day = 1")
    *kept, new = ages(store)
    assert (kept, new > before[2]) == ([before[0], before[2]], True)
    store.restore_topic("t", version=version)
    assert min(ages(store)) > new


@pytest.mark.sampled(2)
def test_a_draft_does_not_expire(store, location):
    topic = load(store, 2, retention="1 hour")
    draft = store.draft_topic("t", mode="overwrite")
    segment_reuse.copy_records(store, draft.name, segment_reuse.RecordScan.at_point(topic, jjq.ReadPoint.of(topic)), [])
    maintain_at(location, now_us() + DAY_US // 12)
    assert (len(contents(store)), len(contents(store, draft.name))) == (0, 2 * ROWS)


@pytest.mark.slow
def test_corrected_rows_do_not_count_as_segments(store):
    load(store, 3, retention_segments=3)
    for n in range(4):
        store.overwrite_topic("t", [{"day": 2, "n": n}], f"day = 2 AND n = {n}")
        assert days(store) == [0, 1, 2]
    add_segment(store, day(3))
    assert days(store) == [1, 2, 3]


@pytest.mark.slow
def test_reloaded_segments_still_expire(store):
    load(store, 2, retention_segments=3)
    for number in range(2, 7):
        add_segment(store, day(number))
        store.overwrite_topic("t", day(number - 1), f"day = {number - 1}")
        assert set(range(number - 2, number + 1)) <= set(days(store)) <= set(range(number - 4, number + 1))


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["delete", "restore"])
def test_segments_that_were_closed_early_still_count_as_one(store, operation, monkeypatch):
    monkeypatch.setattr("jjq.engine.redaction_state.RECHECK_S", 0)  # there is no consumer to wait for
    topic = store.create_topic("t", schema=day(0).schema, retention_segments=2)
    for number in range(4):
        topic.push_table(day(number))
        store.redact("t", f"day = {number} AND n = 0", columns=["n"])
    store.delete_rows("t", "day = 3 AND n = 1") if operation == "delete" else store.restore_topic("t", {0: 1000})
    assert days(store) == [0, 1, 2, 3]


@pytest.mark.slow
def test_frequent_corrections_do_not_stop_expiry(store):
    store.create_topic("t", schema=day(0).schema, retention_segments=2, segment_rows=4)
    for number in range(6):
        store.topic("t").push_table(day(number)[:3])
        store.delete_rows("t", "n = 0")
    assert days(store) == [2, 3, 4, 5]


@pytest.mark.slow
def test_moved_rows_do_not_count_as_appended_bytes(store):
    size = load(store, 3).segments()[1].bytes
    store.alter_topic("t", retention_bytes=2 * size + 500)
    store.overwrite_topic("t", day(0)[:200], "day = 0 AND n < 200")
    assert (days(store), len(contents(store))) == ([0, 1, 2], 3 * ROWS)
    store.overwrite_topic("t", [*day(2).to_pylist(), *day(3).to_pylist()], "day >= 2")  # this adds a day
    assert (days(store), len(contents(store))) == ([0, 1, 2, 3], 4 * ROWS - 100)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6))])
def test_a_corrected_topic_keeps_every_row_that_an_uncorrected_one_keeps(store, seed):
    draw, limit = random.Random(seed), {"retention_bytes": 25_000} if seed % 2 else {"retention_segments": 3}
    load(store, 0, **limit)
    store.create_topic("plain", schema=day(0).schema, segment_bytes=16384, compression=None, **limit)
    for number in range(7):
        with store.stage() as stage:
            for name in "t", "plain":
                stage.write(name, day(number, number * ROWS))
            store.commit(stage.finish())
        for _ in range(draw.randrange(3)):
            first = draw.choice(contents(store)["n"].to_pylist())
            where = draw.choice([f"n = {first}", f"day = {first // ROWS}", f"n >= {first}", f"n <= {first}"])
            store.overwrite_topic("t", store.topic("t").read(where=where).read_all().to_pylist(), where)
        store.maintain()
        assert set(contents(store, "plain")["n"].to_pylist()) <= set(contents(store)["n"].to_pylist())


@pytest.mark.slow
@pytest.mark.parametrize("retention", [None, "30 days"])
def test_a_revert_keeps_a_retention_that_was_raised_since(store, location, retention):
    load(store, 2, retention="1 hour")
    store.delete_rows("t", "day = 1")
    raised = store.alter_topic("t", retention=retention).config
    maintain_at(location, now_us() + DAY_US // 12)
    assert store.revert_topic("t").config == raised
    assert days(store) == [0, 1]


def test_a_revert_warns_if_it_undoes_the_longer_retention_of_a_replacement(store, caplog):
    load(store, 1, retention="1 day")
    store.swap_topic(store.draft_topic("t", mode="replace", schema=day(0).schema))
    assert store.revert_topic("t").config.retention_us == DAY_US
    assert [record.levelname for record in caplog.records if record.name == "jjq.topic"] == ["WARNING"]
