"""Fixtures and helpers for channel tests, including a manual clock."""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest

import jjq
from tests.support.stores import assert_intact

SECOND = 1_000_000


class Clock:
    """A clock in microseconds since the epoch that moves only when advanced."""

    def __init__(self) -> None:
        self.now = 1_700_000_000 * SECOND

    def __call__(self) -> int:
        return self.now

    def advance(self, seconds: float) -> None:
        self.now += int(seconds * SECOND)


def values(deliveries: Iterable[jjq.Delivery]) -> list[bytes]:
    return [each.record.value for each in deliveries]


def not_before(clock: Clock, seconds: float) -> dict[str, bytes]:
    """Return headers that defer a record by `seconds` on `clock`."""
    return {"jjq-not-before": b"%d" % (clock.now + int(seconds * SECOND))}


def die(channel: jjq.Channel) -> None:
    """Simulate a killed consumer: release its lock but leave its catalog rows."""
    channel._leave(remove=False)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        yield opened
        assert_intact(opened)


@pytest.fixture
def topic(store: jjq.Store) -> jjq.Topic:
    """One partition that holds a, b, c, d."""
    topic = store.create_topic("letters", sync="none")
    topic.push_many([b"a", b"b", b"c", b"d"])
    return topic


@pytest.fixture
def clock() -> Clock:
    return Clock()


Consumer = Callable[..., jjq.Channel]


@pytest.fixture
def consumer(store: jjq.Store, topic: jjq.Topic, clock: Clock) -> Consumer:
    """A function that opens another consumer of the channel `work`."""

    def join(**settings: object) -> jjq.Channel:
        return store.channel("letters", "work", create=True, clock=clock, **settings)

    return join
