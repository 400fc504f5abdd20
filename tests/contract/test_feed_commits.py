"""A change feed's versions, commit times and ranges of them."""

import itertools
import random
from datetime import timedelta

import pyarrow as pa
import pytest

import jjq
from jjq.base.clock import MINUTE_US
from jjq.catalog import commit_times, feed_versions, versions
from jjq.engine import feed_commits
from tests.readers.model import moment
from tests.support.tables import pass_history

COMMITS = ["_commit_version", "_commit_timestamp"]
TICK = timedelta(microseconds=1)


def create(store, **settings):
    return store.create_topic("t", **{"schema": {"id": int, "n": int}, "key": "id", "sync": "none"} | settings)


def staged(store, *pairs, **options):
    with store.stage() as stage:
        stage.write("t", pa.table({"id": [key for key, _ in pairs], "n": [n for _, n in pairs]}), **options)
        return stage.finish()


def commit(store, *pairs, **options):
    store.commit(staged(store, *pairs, **options))


def changes(topic, *positions, **options):
    """The new value, version and time of each change."""
    rows = topic.change_feed(*positions, columns=["n"], metadata=COMMITS, **options).read_all().to_pylist()
    return sorted((row["n"], *map(row.get, COMMITS)) for row in rows if row["_change_type"] != "update_preimage")


def values(topic, *positions, **options):
    rows = topic.change_feed(*positions, **options).read_all().to_pylist()
    return sorted(row["n"] for row in rows if row["_change_type"] != "update_preimage")


@pytest.mark.slow
@pytest.mark.parametrize("key", ["id", None])
def test_changes_have_the_version_and_time_of_their_commit(store, key):
    topic = create(store, key=key, partitions=2)
    files = staged(store, (1, 2), (2, 3), (3, 4))
    topic.push({"id": 1, "n": 1})
    between = moment()
    store.commit(files)
    topic.push({"id": 1, "n": 5})
    found = changes(topic)
    assert [row[:2] for row in found] == [(1, 1), (2, 2), (3, 2), (4, 2), (5, 3)]
    pushed, committed, last = sorted({time for _, _, time in found})
    assert pushed < between < committed == found[1][2] < last
    assert (values(topic, committed), values(topic, end=committed)) == ([2, 3, 4, 5], [1])
    assert values(topic, committed + TICK) == [5]
    assert values(topic, where="_commit_version = 2 AND n > 2") == [3, 4]
    assert topic.change_feed().schema.names == ["id", "n", "_change_type"]
    topic.push({"id": 1, "n": 6})  # must not join the version that was read
    assert (changes(topic)[:5], values(topic, starting_version=4)) == (found, [6])


def test_ranges_of_versions_are_inclusive(store):
    topic = create(store)
    for n in (1, 2, 3):
        commit(store, (1, n))
    assert values(topic, starting_version=0) == values(topic, starting_version=1, ending_version=9) == [1, 2, 3]
    assert values(topic, starting_version=2, ending_version=2) == [2]
    assert values(topic, ending_version=0) == values(topic, starting_version=4) == []
    for refused in (
        {"starting_version": 5},
        {"starting_version": -1},
        {"starting_version": "1"},
        {"starting_version": 2, "ending_version": 1},
        {"starting_version": 1, "start": 1},
    ):
        with pytest.raises(jjq.InvalidArgument):
            topic.change_feed(**refused)


@pytest.mark.slow
@pytest.mark.parametrize("event", ["history", "trim", "empty", "replace"])
def test_version_that_is_gone_names_the_earliest_one(store, event):
    topic = create(store, **({"key": None} if event == "trim" else {"history": "1d"}))
    commit(store, (1, 1))
    commit(store, (1, 2), (2, 2))
    if event == "history":
        pass_history(store)
    elif event == "replace":
        topic = store.swap_topic(store.draft_topic("t", schema={"id": int, "n": int}, key="id"))
    else:
        topic.trim(2) if event == "trim" else topic.empty()
    commit(store, (3, 3))
    with pytest.raises(jjq.DataLoss) as raised:
        topic.change_feed(starting_version=1)
    earliest = raised.value.details["earliest_version"]
    assert values(topic, starting_version=earliest) == [3]
    with pytest.raises(jjq.DataLoss):
        topic.change_feed(starting_version=2)
    assert values(topic, starting_version=1, on_data_loss="skip")[-1] == changes(topic)[-1][0] == 3


def test_own_column_keeps_its_values(store):
    topic = store.create_topic("t", schema={"_commit_version": int})
    topic.push({"_commit_version": 7})
    rows = topic.change_feed(metadata=["_commit_timestamp"], where="_commit_version = 7").read_all()
    assert rows["_commit_version"].to_pylist() == [7]
    with pytest.raises(jjq.InvalidArgument):
        topic.change_feed(metadata=COMMITS)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.embedded
def test_adjoining_times_give_a_late_pipe_s_change_once(store, key, caplog):
    raw = store.create_topic("raw", sync="none")
    store.create_pipe("raw", "t", key=key)
    raw.push('{"id": 1, "n": 1}')
    store.run_pipes()
    raw.push('{"id": 2, "n": 2}')
    topic, time = store.topic("t"), moment()
    assert values(topic, end=time) == [1]
    store.run_pipes()
    assert (values(topic, end=time), values(topic, time, moment())) == ([1], [2])
    assert changes(topic)[1][2] > time
    assert "late" not in caplog.text


def test_late_push_follows_a_range_that_found_nothing_new(store):
    topic = create(store, timestamps="producer")
    commit(store, (1, 1))
    time = moment()
    assert values(topic, end=time) == [1]
    topic.push({"id": 2, "n": 2}, timestamp=time - timedelta(days=1))
    assert (values(topic, time), values(topic, end=time)) == ([2], [1])


def test_start_that_leaves_out_a_push_by_its_timestamp_warns(store, caplog):
    topic = create(store, timestamps="producer")
    time = moment()
    topic.push({"id": 1, "n": 1}, timestamp=time - timedelta(days=1))
    topic.versions()
    assert (values(topic, time), len(caplog.records)) == ([], 1)
    time = moment()
    assert values(topic, end=time) == [1]
    topic.push({"id": 2, "n": 2}, timestamp=time - timedelta(days=1))
    assert (values(topic, time), len(caplog.records)) == ([2], 1)


@pytest.mark.embedded
def test_late_push_during_a_read_is_in_exactly_one_range(store, monkeypatch):
    topic = create(store, timestamps="producer")
    topic.push({"id": 1, "n": 1})
    time, record = moment(), feed_commits.record_current_version

    def record_after_a_push(*arguments, **options):
        monkeypatch.undo()
        topic.push({"id": 2, "n": 2}, timestamp=time - TICK)
        return record(*arguments, **options)

    monkeypatch.setattr(feed_commits, "record_current_version", record_after_a_push)
    assert values(topic, end=time) + values(topic, time) == [1, 2]


def test_rows_of_a_replacement_have_its_time(store):
    create(store).push({"id": 1, "n": 1})
    draft = store.draft_topic("t", schema={"id": int, "n": int}, key="id")
    draft.push({"id": 1, "n": 2})
    before = moment()
    topic = store.swap_topic(draft)
    [(_, version, time)] = changes(topic)
    assert (version, time > before) == (topic.versions()[0].version, True)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.slow
def test_runs_by_time_or_version_get_each_change_once_and_unchanged(store, key, timestamps):
    chance, numbers, pending = random.Random(1), itertools.count(), []
    topic = create(store, key=key, partitions=3, timestamps=timestamps)
    time, version, by_time, by_version = moment(), 0, [], []
    assert values(topic, end=time) == []
    for _ in range(70):
        stamp = moment() + timedelta(days=chance.choice([-1, 0, 1])) if timestamps == "producer" else None
        match chance.choice(["push", "push", "stage", "stage", "commit", "commit", "time", "version", "maintain"]):
            case "push":
                topic.push({"id": chance.randrange(5), "n": next(numbers)}, timestamp=stamp)
            case "stage":
                pairs = [(chance.randrange(5), next(numbers)) for _ in range(3)]
                pending.append(staged(store, *pairs, timestamps=stamp and pa.array([stamp] * 3)))
            case "commit" if pending:
                store.commit(pending.pop(0))
            case "time":
                by_time += values(topic, time, time := moment())
                assert sorted(by_time) == values(topic, end=time)
            case "version" if len(by_version) < len(values(topic)):
                by_version += changes(topic, starting_version=version)
                version = max(row[1] for row in by_version) + 1
                assert sorted(by_version) == changes(topic)
            case "maintain":
                store.maintain(grace_us=0)
    topic.versions()  # a push with a future timestamp counts from the time of its version
    assert sorted(by_time + values(topic, time, moment())) == values(topic)
    rows = topic.change_feed(metadata=["_partition", *COMMITS]).read_all().to_pylist()
    for name in COMMITS:
        ordered = [(row["_partition"], row[name]) for row in rows]
        assert ordered == sorted(ordered)


def test_restore_to_a_time_matches_a_read_or_is_refused(store):
    topic = create(store, timestamps="producer")
    topic.push({"id": 1, "n": 1})
    honest = moment()
    assert store.restore_topic("t", honest).table() == topic.table(honest)
    topic.push({"id": 1, "n": 2}, timestamp=honest + timedelta(days=1))
    with pytest.raises(jjq.InvalidArgument):
        store.restore_topic("t", moment())
    store.swap_topic(store.draft_topic("t", schema={"id": int, "n": int}, key="id", timestamps="producer"))
    store.topic("t").push({"id": 1, "n": 3})
    replaced = moment()
    store.swap_topic(store.draft_topic("t", schema={"id": int, "n": int}, key="id", timestamps="producer"))
    with pytest.raises(jjq.InvalidArgument):
        store.restore_topic("t", replaced)


def test_restore_to_a_commit_timestamp_keeps_that_commit(store, caplog):
    topic = create(store)
    for n in (1, 2, 3):
        commit(store, (1, n))
    time = changes(topic)[1][2]
    assert store.restore_topic("t", time).table().to_pylist() == [{"id": 1, "n": 2}]
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    for side, n in ((time - TICK, 1), (time + TICK, 2)):
        assert (
            store.restore_topic("t", side).table().to_pylist() == topic.table(side).to_pylist() == [{"id": 1, "n": n}]
        )


@pytest.fixture
def engine(store, location):
    """The same store without a broker, for its catalog."""
    with jjq.open(location, maintenance=False) as opened:
        yield opened.engine.context


def unlist(engine, topic):
    """Drops the older versions from the list, as happens to all but the last thousand."""
    with engine.catalog.driver.write(durable=False) as tx:
        newest = versions.find_latest(tx, topic.row.table_id)
        tx.run("drop_versions", origin=topic.row.table_id)
        versions._save(tx, topic.row, [newest])


def kept(engine, topic):
    return [row.number for row in feed_versions.read_after(engine.catalog.driver, topic.row, -1, 10_000)]


@pytest.mark.slow
@pytest.mark.embedded
def test_feed_keeps_the_versions_that_have_left_the_list(store, engine, monkeypatch):
    topic = create(store, history="1d")
    for n in range(1, 1102):
        topic.push({"id": 1, "n": n})
        topic.versions(1)
    assert topic.versions(1, up_to=50)[0].version == 0
    assert [row[:2] for row in changes(topic)] == [(n, n) for n in range(1, 1102)]
    assert values(topic, starting_version=50, ending_version=51) == [50, 51]
    driver, statements = engine.catalog.driver, []
    monkeypatch.setattr(driver, "rows", lambda *a, rows=driver.rows, **k: statements.append(a) or rows(*a, **k))
    for offset, most in ((1100, 1), (1090, 6), (700, 15), (3, 15), (0, 15)):
        statements.clear()
        assert feed_versions.find_last(driver, topic.row, lambda row, end=offset: row.ends[0] <= end).number == offset
        assert len(statements) <= most
    pass_history(store)
    store.maintain()
    assert kept(engine, topic) == sorted(version.version for version in topic.versions(up_to=9999))
    assert [row[:1] for row in changes(topic)] == [(1101,)]


@pytest.mark.slow
def test_polling_reader_displaces_only_its_own_versions(store, monkeypatch):
    monkeypatch.setattr(versions, "_LISTED_FOR_FEEDS", 2)
    topic, seen = create(store), []
    for n in range(1, 11):
        commit(store, (1, n)) if n == 3 else topic.push({"id": 1, "n": n})
        seen += changes(topic, starting_version=n)
        if n == 5:
            assert topic.versions(1)[0].version == 5
    listed = topic.versions()
    assert [(version.version, version.writer) for version in listed] == [(n, None) for n in (10, 9, 5, 3, 2, 0)]
    assert changes(topic) == seen
    assert [row[:2] for row in seen] == [(n, n) for n in range(1, 11)]
    assert values(topic, starting_version=6, ending_version=7) == [6, 7]
    assert store.restore_topic("t", version=5).get(1)["n"] == 5


def test_topic_without_a_key_keeps_old_versions_only_at_whole_minutes(store, engine, monkeypatch, caplog):
    monkeypatch.setattr(commit_times, "RECENT_COMMITS", 2)
    topic, times = create(store, key=None, timestamps="producer"), []
    for n in range(1, 9):
        commit(store, (n, n))
        times.append(moment())
    minutes = {version.timestamp // MINUTE_US for version in topic.versions()}
    unlist(engine, topic)
    feed_versions.maintain(engine.catalog.driver)
    if len(minutes) > 1:
        pytest.skip("the commits crossed a minute")
    assert kept(engine, topic) == [0, 6, 7, 8]
    with pytest.raises(jjq.DataLoss) as raised:
        changes(topic)
    assert raised.value.details["earliest_version"] == 7
    assert [row[:2] for row in changes(topic, 6)] == [(7, 7), (8, 8)]
    assert (values(topic, times[2], times[6]), len(caplog.records)) == ([4, 5, 6, 7], 1)


@pytest.mark.embedded
def test_read_only_store_gives_only_recorded_versions(store, directory):
    topic = create(store)
    commit(store, (1, 1))
    topic.push({"id": 1, "n": 2})
    with jjq.open(directory, read_only=True) as other:
        assert [row[:2] for row in changes(other.topic("t"), ending_version=1)] == [(1, 1)]
        with pytest.raises(jjq.InvalidArgument):
            changes(other.topic("t"))
