"""Generated orders as JSON. They compress about sixfold, where constant values would flatter a compressed topic."""

import itertools
import random
import time
from collections.abc import Iterator

EVENT = (
    b'{"id":%d,"n":%d,"customer":"customer-%d","country":"%s","status":"%s","cents":%d,"at":"%s",'
    b'"page":"/shop/items/%d?source=newsletter"}'
)
COUNTRIES = (b"NO", b"DE", b"US", b"BR", b"JP")


def event(order: int, number: int, noise: int, status: bytes, at: bytes) -> bytes:
    return EVENT % (order, number, noise % 999_983, COUNTRIES[noise % 5], status, noise % 49_999, at, noise % 9973)


def orders(seed: int) -> Iterator[tuple[int, bytes]]:
    """Yield IDs and events without end. Three events in ten update an earlier order."""
    draw = random.Random(seed).randrange
    placed = 0
    for number in itertools.count():
        if number % 10_000 == 0:
            at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(1.8e9 + number // 10_000)).encode()
        if number % 10 < 7:
            order = placed
            status = b"placed"
            placed += 1
        else:
            order = draw(placed)
            status = b"shipped"
        yield order, event(order, number, draw(1 << 60), status, at)


def json_values(count: int, width: int, seed: int = 0) -> list[bytes]:
    """Cut the text of consecutive events into values of one width."""
    events = orders(seed)
    values = []
    text = b""
    for _ in range(count):
        while len(text) < width:
            _, following = next(events)
            text += following
        values.append(text[:width])
        text = text[width:]
    return values
