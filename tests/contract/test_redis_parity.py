"""Each scenario runs with redis-py against a real Redis and with jjq, and must give the same results."""

import asyncio
import itertools
import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

import jjq
from tests.support import services
from tests.support.service_fixtures import required

WAIT_S = 60
SCENARIOS = []


@pytest.fixture(scope="module")
def server() -> Iterator[services.Redis]:
    with required(services.Redis) as running:
        yield running


def scenario(function):
    SCENARIOS.append(function)
    return function


def read(subscription, count=1):
    return [subscription.get_message(timeout=WAIT_S) for _ in range(count)]


@scenario
def name_forms(client, subscription):
    subscription.subscribe(b"a")
    subscription.subscribe(["b", b"c"], "d")
    subscription.subscribe("a", "a")
    subscription.psubscribe((b"x*", "y*"))
    yield (confirmations := read(subscription, 7))
    yield dict(subscription.channels)
    subscription.unsubscribe(confirmations[0]["channel"])
    subscription.unsubscribe(["b", "c", "unknown"])
    subscription.punsubscribe([b"x*"])
    subscription.unsubscribe()
    subscription.unsubscribe()
    subscription.punsubscribe()
    yield list(subscription.listen()), subscription.subscribed


@scenario
def payloads(client, subscription):
    subscription.subscribe("a")
    yield read(subscription)
    for value in (b"", "", "東京", b"\0", 1, -(2**70), 0.1, 1e100, memoryview(b"view")):
        yield client.publish(b"a", value), read(subscription)
    with pytest.raises((redis.DataError, jjq.JjqError)):
        client.publish("a", True)


@scenario
def arguments_of_get_message(client, subscription):
    subscription.subscribe("a")
    yield read(subscription)
    subscription.subscribe("b")
    for number in range(3):
        client.publish("a", number)
    calls = (subscription.get_message(ignore_subscribe_messages=True, timeout=WAIT_S) for _ in range(2))
    yield next(filter(None, calls))
    yield subscription.get_message(True, WAIT_S), subscription.get_message(False, timeout=None)
    yield subscription.get_message()


@scenario
def changes_do_not_affect_earlier_messages(client, subscription):
    subscription.subscribe("a")
    yield read(subscription)
    yield client.publish("a", "by name")
    subscription.psubscribe("a*")
    yield read(subscription, 2)
    yield client.publish("a", "by both")
    subscription.ping()
    subscription.ping("hello")
    subscription.unsubscribe()
    subscription.punsubscribe()
    yield list(subscription.listen())


@scenario
def handlers(client, subscription):
    named, matched = [], []
    subscription.subscribe("plain", news=named.append)
    subscription.psubscribe(**{"n*": matched.append})
    yield read(subscription, 3)
    yield client.publish("news", "one"), read(subscription, 2)
    yield client.publish("plain", "two"), read(subscription)
    subscription.subscribe("news")
    yield read(subscription), client.publish("news", "three")
    subscription.unsubscribe("news", "plain")
    subscription.punsubscribe()
    yield list(subscription.listen()), named, matched


@scenario
def worker_thread(client, subscription):
    inbox = queue.Queue()

    def on_error(error, source, worker):
        inbox.put((type(error), source is subscription, worker is thread))

    subscription.subscribe("a")
    with pytest.raises((redis.PubSubError, jjq.InvalidArgument)):
        subscription.run_in_thread()
    subscription.subscribe(a=inbox.put, bad=lambda message: 1 / 0)
    yield read(subscription, 3)
    thread = subscription.run_in_thread(sleep_time=0.01, daemon=True, exception_handler=on_error)
    for name in ("a", "bad", "a"):
        yield client.publish(name, "x"), inbox.get(timeout=WAIT_S)
    subscription.subscribe(later=inbox.put)
    while not client.publish("later", "y"):
        pass
    yield inbox.get(timeout=WAIT_S)
    thread.stop()
    thread.join(WAIT_S)
    yield thread.is_alive(), subscription.subscribed
    subscription.subscribe("again")
    yield read(subscription)


@scenario
def counts(client, subscription):
    with client.pubsub() as other:
        for each in (subscription, other):
            each.subscribe("counted")
            each.psubscribe("count*")
            read(each, 2)
        found = client.pubsub_numsub(b"counted", "none")
        yield found, found[0][1], client.pubsub_numsub(), client.pubsub_numpat()
        yield client.publish("counted", "x"), len(client.pubsub_channels(b"c*"))


@scenario
def patterns(client, subscription):
    parts = ["", "*", "?", "a", ".", "[ab]", "[^a]", "[a-c]", "[^a-b]", r"\a", r"\*", r"[a\-c]", r"[\^a]", r"[b\]]"]
    names = ["a", "A", "b", "c", "aa", "ab", "a-", "a.", "a.b", "c:a", "bab"]
    subscription.subscribe(names)
    yield read(subscription, len(names))
    for pattern in filter(None, map("".join, itertools.product(parts, repeat=2))):
        found = client.pubsub_channels(pattern)
        yield pattern, sorted(each.decode() if isinstance(each, bytes) else each for each in found)
    subscription.psubscribe([f"a{each}" for each in parts])
    yield read(subscription, len(parts))
    for name in names:
        yield sorted(read(subscription, client.publish(name, name)), key=repr)


@pytest.mark.sampled(24)
@pytest.mark.slow
@pytest.mark.parametrize("decode", [False, True], ids=["bytes", "text"])
@pytest.mark.parametrize("run", SCENARIOS)
def test_same_results_as_redis(run, decode: bool, server: services.Redis, store: jjq.Store) -> None:
    with redis.Redis(services.HOST, server.port, decode_responses=decode, protocol=2) as client:
        client.client_kill_filter(_type="pubsub")  # the previous scenario's connections may still be closing
        with client.pubsub() as subscription:
            expected = list(run(client, subscription))
    with store.pubsub(decode_responses=decode) as subscription:
        assert list(run(store, subscription)) == expected


def test_invalid_subscribe_changes_nothing(store: jjq.Store) -> None:
    with store.pubsub() as subscription:
        for subscribe in (subscription.subscribe, subscription.psubscribe):
            for names, options in ((["a", b"\xff"], {}), (["a"], {"b": "print"}), ([], {})):
                with pytest.raises(jjq.InvalidArgument):
                    subscribe(names, **options)
        assert not subscription.subscribed


def test_worker_thread_ends_with_its_store(store: jjq.Store) -> None:
    errors = []
    thread = store.pubsub().run_in_thread(daemon=True, exception_handler=lambda *details: errors.append(details))
    store.close()
    thread.join(WAIT_S)
    assert (thread.is_alive(), errors) == (False, [])


@pytest.mark.slow
def test_unsubscribe_ends_listen_in_another_thread(store: jjq.Store) -> None:
    inbox = queue.Queue()
    with ThreadPoolExecutor() as pool, store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe(a=inbox.put)
        listening = pool.submit(list, subscription.listen())
        store.publish("a", b"x")
        inbox.get(timeout=WAIT_S)
        subscription.unsubscribe()
        assert listening.result(WAIT_S) == []


def test_async_iteration_awaits_handlers(store: jjq.Store) -> None:
    handled = []

    async def handle(message):
        handled.append(message["data"])
        subscription.unsubscribe()

    async def listen():
        return [message["type"] async for message in subscription]

    with store.pubsub() as subscription:
        subscription.subscribe(a=handle)
        store.publish("a", b"x")
        assert (asyncio.run(listen()), handled) == (["subscribe", "unsubscribe"], [b"x"])
