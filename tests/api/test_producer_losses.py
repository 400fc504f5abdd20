"""A producer's `with` block raises for the lost records that nothing else has reported."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from tests.support.shared import wait_until


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as opened:
        opened.create_topic("t")
        yield opened


def lose(store, producer, count=2):
    """Push records that fail when the producer writes them."""
    futures = [producer.push("t", b"lost") for _ in range(count)]
    store.delete_topic("t")
    return futures


@pytest.mark.parametrize("checked_count", [0, 1])
def test_block_raises_for_a_loss_that_nobody_saw(store, checked_count):
    def run():
        with store.producer(linger_ms=60_000) as producer:
            producer.push("other", b"kept")
            futures = lose(store, producer)
            producer.flush()
            for future in futures[:checked_count] * 2:
                future.exception()

    with pytest.raises(jjq.JjqError, match=f"{2 - checked_count} record") as raised:
        run()
    assert isinstance(raised.value.__cause__, jjq.TopicDeleted)
    assert (raised.value.outcome, raised.value.retryable) == ("partial", False)


@pytest.mark.parametrize(("code", "expected"), [(0, jjq.JjqError), (None, jjq.JjqError), (3, SystemExit)])
def test_exit_does_not_report_success_after_a_loss(store, code, expected):
    def run():
        with store.producer(linger_ms=60_000) as producer:
            lose(store, producer)
            raise SystemExit(code)

    with pytest.raises(expected):
        run()


def test_on_error_reports_the_loss(store):
    failures = []
    with store.producer(linger_ms=60_000, on_error=failures.append) as producer:
        lose(store, producer)
    assert len(failures) == 2


def test_futures_report_the_loss(store):
    errors = []
    with store.producer(linger_ms=60_000) as producer:
        first, second = lose(store, producer)
        second.add_done_callback(lambda future: errors.append(future.exception()))
        producer.flush()
        with pytest.raises(jjq.TopicDeleted):
            first.result()
    assert len(errors) == 1


def test_thread_that_waits_for_a_future_reports_the_loss(store):
    with ThreadPoolExecutor() as pool, store.producer(linger_ms=60_000) as producer:
        (future,) = lose(store, producer, 1)
        error = pool.submit(future.exception)
        assert wait_until(lambda: future._batch.awaited_indexes)
    assert isinstance(error.result(), jjq.TopicDeleted)


def test_wait_that_timed_out_reports_nothing(store):
    def run():
        with store.producer(linger_ms=60_000) as producer, pytest.raises(TimeoutError):
            lose(store, producer, 1)[0].result(0)

    with pytest.raises(jjq.JjqError):
        run()


def test_loss_hides_no_other_exception(store):
    def run():
        with store.producer(linger_ms=60_000) as producer:
            lose(store, producer)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        run()


def test_async_block_raises_unless_the_futures_are_awaited(store):
    async def run(is_awaited):
        async with store.producer(linger_ms=60_000) as producer:
            futures = lose(store, producer)
            errors = asyncio.gather(*futures if is_awaited else (), return_exceptions=True)
        return await errors

    assert len(asyncio.run(run(is_awaited=True))) == 2
    with pytest.raises(jjq.JjqError):
        asyncio.run(run(is_awaited=False))
