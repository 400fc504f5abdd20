"""With broker timestamps, the table at a past time never changes and has only whole commits."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.access import partitioning
from jjq.catalog.commit_times import uncommitted_offsets_at
from jjq.directory.log.active import ActiveFile

KEYS = list(range(8))


@pytest.fixture
def prices(store):
    topic = store.create_topic("prices", schema={"id": int, "cents": int}, key="id", partitions=3)
    topic.push_table(rows(0))
    return topic


def rows(cents, keys=KEYS):
    return pa.table({"id": keys, "cents": [cents] * len(keys)})


def cents_at(topic, moment):
    table = topic.table(moment)
    assert len(table) == len(KEYS)
    return set(table["cents"].to_pylist())


def now():
    return datetime.now(UTC)


def staged(store, table, skew_s=0, inline_bytes=0):
    """Stages rows as a writer with a wrong clock does."""
    repeat = pa.repeat

    def skewed(value, size):
        is_time = isinstance(value, pa.Int64Scalar)
        return repeat(pa.scalar(value.as_py() + int(skew_s * 1e6)) if is_time else value, size)

    with mock.patch.object(partitioning.pa, "repeat", skewed), store.stage(inline_bytes=inline_bytes) as stage:
        stage.write("prices", table)
        return stage.finish()


@pytest.mark.slow
@pytest.mark.parametrize("inline_bytes", [0, 1 << 20], ids=["files", "rows"])
def test_a_staged_write_counts_from_its_commit(store, prices, inline_bytes):
    files = staged(store, rows(1, KEYS[:4]), inline_bytes=inline_bytes)
    between = now()
    files += staged(store, rows(1, KEYS[4:]), inline_bytes=inline_bytes)
    before = now()
    assert cents_at(prices, before) == {0}
    store.commit(files)
    after = now()
    prices.push_table(rows(2))
    assert [cents_at(prices, moment) for moment in (between, before, after)] == [{0}, {0}, {1}]
    assert sorted(prices.read(before).read_all()["cents"].to_pylist()) == [1] * 8 + [2] * 8


def test_commits_count_in_their_own_order(store, prices):
    slow, quick = staged(store, rows(1)), staged(store, rows(2))
    store.commit(quick)
    between = now()
    store.commit(slow)
    assert (cents_at(prices, between), cents_at(prices, now())) == ({2}, {1})


@pytest.mark.parametrize("skew_s", [-60, 60])
def test_writers_with_different_clocks_commit_together(store, prices, skew_s):
    files = staged(store, rows(1, KEYS[:1]), skew_s) + staged(store, rows(1, KEYS[1:]))
    before = now()
    store.commit(files)
    store.commit(staged(store, rows(2)))
    found = [cents_at(prices, moment) for moment in (before, now(), now() + timedelta(minutes=2))]
    assert found == [{0}, {0} if skew_s > 0 else {2}, {2}]


@pytest.mark.slow
def test_a_time_just_ahead_of_the_store_is_awaited(prices):
    moment = now() + timedelta(seconds=0.3)
    assert cents_at(prices, moment) == {0}
    prices.push_table(rows(1))
    assert (cents_at(prices, moment), cents_at(prices, now() + timedelta(days=1))) == ({0}, {1})


@pytest.mark.slow
def test_tables_read_during_writes_stay_the_same(reopen, prices):
    def write():
        topic = reopen().topic("prices")
        for number in itertools.takewhile(lambda _: not done.is_set(), itertools.count(1)):
            topic.push_table(rows(number), writer_id="w", batch_id=number)
            topic.push({"id": 99, "cents": number})

    done, writer, seen = threading.Event(), threading.Thread(target=write), {}
    writer.start()
    try:
        for _ in range(25):
            seen[moment] = prices.table(moment := now())
    finally:
        done.set()
        writer.join()
    for moment, table in seen.items():
        assert prices.table(moment) == table
        assert len({row["cents"] for row in table.to_pylist() if row["id"] in KEYS}) == 1


@pytest.mark.slow
@pytest.mark.embedded
def test_a_read_waits_for_an_append_that_has_its_timestamp(reopen, prices):
    reader, append, found = reopen(read_only=True).topic("prices"), ActiveFile.append_steps, []

    def stalled(*arguments, **options):
        found.append(pool.submit(reader.table, now()))
        with pytest.raises(TimeoutError):
            found[0].result(0.2)
        return append(*arguments, **options)

    with ThreadPoolExecutor(1) as pool, mock.patch.object(ActiveFile, "append_steps", stalled):
        prices.push_table(rows(1, [0]))
    assert set(found[0].result()["cents"].to_pylist()) == {0, 1}


@pytest.mark.parametrize("has_records", [True, False])
def test_commit_times_outlive_their_records_by_at_most_an_hour(store, prices, location, has_records):
    """An old commit is simulated by its row, and by rows from a writer whose clock is that far behind."""
    prices.empty()
    if has_records:
        store.commit(staged(store, rows(0), skew_s=-3 * 3600))
    old = int(now().timestamp() - 2 * 3600) * 10**6
    with jjq.open(location, maintenance=False) as own:
        driver = own.backend.context.catalog.driver
        with driver.write(durable=True) as tx:
            tx.run("drop_topic_commit_times", topic_id=prices.id)
            tx.run("add_commit_time", topic_id=prices.id, committed_at=old, delay=1, offsets='{"0": 0}')
        store.commit(staged(store, rows(1)))
        assert uncommitted_offsets_at(driver, prices.id, old) == ({0: 0} if has_records else {})
