"""A browser on the web console of a store with sample topics."""

import os
from collections.abc import Iterator

import pytest

import jjq
from tests.support.browser import Browser, is_installed, open_browser
from tests.support.console import Console
from tests.support.http import RunningServer

NEW_YEAR_US = 1_767_225_600_000_000  # 2026-01-01
MARKUP = "<img src=x onerror=alert(1)></td><script>alert(2)</script>&amp;"


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    if not is_installed():
        stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        stop("Chromium is missing; run `apt-get install chromium chromium-driver`")
    with open_browser(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    chromium.resize(1000, 600)
    yield chromium
    chromium.open("about:blank")
    assert chromium.errors() == []


def orders(*bounds: int) -> list[str]:
    return [f"order {number}" for number in range(*bounds)]


def fill(store: jjq.Store) -> jjq.Store:
    """Add 120 orders, a second apart and alternating between partitions, with a subscriber and a dead letter."""
    topic = store.create_topic("orders", partitions=2, timestamps="producer", retention="7 days")
    for partition in (0, 1):
        times = [NEW_YEAR_US + number * 10**6 for number in range(partition, 120, 2)]
        topic.push_many(orders(partition, 120, 2), timestamps=times, partition=partition)
    store.create_subscriber("orders", "billing", start={0: 10, 1: 0})
    with store.channel("orders", "workers", create=True, max_attempts=1, start={0: 0, 1: 60}) as channel:
        channel.receive()[0].requeue()
    return store


@pytest.fixture
def store(front: RunningServer) -> jjq.Store:
    return fill(front.store)


@pytest.fixture
def console(front: RunningServer, store: jjq.Store, browser: Browser) -> Console:
    return Console(browser, front.url)
