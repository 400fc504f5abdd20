"""Calls to a broker that has stopped or does not answer."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

import jjq
from tests.support.brokers import serving
from tests.support.flight import start
from tests.support.nsq import until

__all__ = ["start"]


def stop(server, store):
    """Stops the broker, and lets the client notice, so that no request is written to the dead connection."""
    store.backend._session.streams.close()
    server.stop(30)
    store.backend.connection.ping()


@pytest.mark.slow
def test_request_that_was_never_sent_can_be_repeated(start):
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=0.1) as store:
        topic = store.create_topic("t")
        topic.push(b"first")
        stop(server, store)
        for call in (lambda: store.publish("t", b"x"), lambda: topic.push(b"x"), lambda: topic.push_many([b"x"] * 2)):
            with pytest.raises(jjq.BrokerUnavailable) as raised:
                call()
            assert (raised.value.outcome, raised.value.retryable) == (None, True)


def test_publish_that_was_never_sent_reaches_the_restarted_broker(start):
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}") as store:
        topic = store.create_topic("t")
        stop(server, store)
        connection = store.backend.connection
        lose, restarted = connection.drop_link, []
        connection.drop_link = lambda link: (restarted or restarted.append(start(port)), lose(link))
        assert store.publish("t", b"once") == 0
        assert restarted
        assert topic.read().read_all()["value"].to_pylist() == [b"once"]


@pytest.mark.slow
def test_waiting_coroutines_do_not_delay_another(start):
    with jjq.connect(f"jjq://127.0.0.1:{start()[1]}") as store:
        store.create_topic("t").push(b"x")
        idle, busy, answer = store.create_subscriber("t"), store.create_subscriber("t"), threading.Event()

        async def main():
            waits = [asyncio.create_task(idle._wait_once(answer.wait, 60)) for _ in range(600)]
            try:
                return await asyncio.wait_for(busy.apoll(), 30)
            finally:
                answer.set()
                await asyncio.wait(waits)

        assert [each.value for each in asyncio.run(main())] == [b"x"]


@pytest.mark.slow
def test_cancelled_receives_do_not_accumulate_during_an_outage(start):
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}") as store:
        store.create_topic("t").push(b"x")
        channel = store.channel("t", "work", create=True)
        stop(server, store)

        async def main():
            for _ in range(40):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(channel.areceive(timeout=None), 0.01)
            assert len(store.backend.connection._unanswered_numbers) < 10
            start(port)
            return await channel.areceive(timeout=30)

        assert [(delivery.record.value, delivery.attempts) for delivery in asyncio.run(main())] == [(b"x", 1)]


def test_producer_close_stops_retrying_at_the_delivery_timeout(start):
    server, port = start()
    with jjq.connect(f"jjq://127.0.0.1:{port}", retry_s=3600) as store:
        failed = []
        producer = store.producer(delivery_timeout_s=0.2, linger_ms=0, on_error=failed.append)
        producer.push("t", b"first").result()
        stop(server, store)
        producer.push("t", b"second")
        while not store.backend.connection._unanswered_numbers:  # the retries begin before the close
            time.sleep(0.001)
        producer.close()
        assert [(type(each.exception()), each.exception().outcome) for each in failed] == [
            (jjq.BrokerUnavailable, None)
        ]


@pytest.mark.slow
def test_producer_close_gives_up_on_a_frozen_broker(tmp_path):
    with serving(tmp_path, fresh=True) as broker, jjq.connect(broker.flight) as store:
        failed = []
        producer = store.producer(delivery_timeout_s=0.2, linger_ms=0, on_error=failed.append)
        for name in "ab":
            producer.push(name, b"first").result()
        broker.process.send_signal(signal.SIGSTOP)
        try:
            os.waitpid(broker.process.pid, os.WUNTRACED)
            sent = producer.push("a", b"sent")
            until(lambda: sent._batch in producer._writing_batches)  # otherwise both records share a message
            queued = producer.push("b", b"queued")
            producer.close()
            assert producer._thread.is_alive()  # its request is still unanswered
            assert [(type(each.exception(0)), each.exception(0).outcome) for each in (sent, queued)] == [
                (jjq.BrokerUnavailable, "unknown"),
                (jjq.BrokerUnavailable, None),
            ]
        finally:
            broker.process.send_signal(signal.SIGCONT)
        producer._thread.join(30)
        assert (producer.acknowledged, producer.failed, len(failed)) == (2, 2, 2)
        assert sent.exception(0).outcome == "unknown"
        assert store.topic("b").read().read_all()["value"].to_pylist() == [b"first"]


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", "del store; gc.collect()"], ids=["exit", "collection"])
def test_unclosed_client_ends_silently_after_its_broker_was_killed(tmp_path, ending):
    with serving(tmp_path) as broker:
        program = f"""
import gc, os, jjq
store = jjq.connect({broker.flight!r})
store.create_topic("t").push(b"x")
os.kill({broker.process.pid}, 9)
{ending}
"""
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
