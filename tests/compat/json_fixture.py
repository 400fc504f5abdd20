"""Fills a store with JSON columns. Only the recorder runs `fill`."""

import dataclasses
import json
from typing import Any

import jjq
from tests.compat.harness import V0_15, Release

DETAILS = {"city": "Zürich", "numbers": [1, 0.5, 2**70], "inner": {"flag": True, "none": None, "text": '{"a": 1}'}}


@dataclasses.dataclass
class Step:
    output: dict[str, Any]


@dataclasses.dataclass
class Event:
    details: dict[str, Any] | None
    attempts: list[dict[str, Any]] | None = None
    by_host: dict[str, dict[str, Any]] | None = None
    step: Step | None = None


EVENTS = [Event(DETAILS, [{}, DETAILS], {"a": DETAILS}, Step(DETAILS)), Event(None), Event({})]


def fill(location: str, release: Release) -> None:
    """`events` has `EVENTS`, and the first of them is also a dead letter in `failed`.

    `converted` got `DETAILS` as text before its column became JSON, and as a dict afterwards. Only 0.15.0 writes
    `unchecked`, whose JSON column has text that is not JSON.
    """
    with jjq.open(location, maintenance=False) as store:
        events = store.create_topic("events", schema=Event, segment_rows=2)
        for event in EVENTS:
            events.push(event)
        store.maintain(grace_us=0)
        with store.channel("events", "workers", create=True, max_attempts=1, dead_letter="failed") as channel:
            channel.receive(1)[0].reject(reason="invalid")

        store.create_topic("converted", schema={"details": str}).push({"details": json.dumps(DETAILS)})
        store.alter_topic("converted", change_columns={"details": dict}).push({"details": DETAILS})

        if release == V0_15:
            store.create_topic("unchecked", schema={"details": dict}).push({"details": "ping"})
