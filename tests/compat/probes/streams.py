"""Every server-sent event of a stream, from its opening to its end. Comments are not events, and are left out."""

import contextlib
import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

from tests.compat.harness import broker
from tests.compat.probes.http import client_of
from tests.compat.recordings import forms

STARTS = ("", "start=earliest", "start=latest", "start=-1", "start=-1 hour", "start=2020-01-01T00:00:00Z")
ROUTES = ("/api/topics/log/stream?", "/api/stream?topics=log,idle&", "/api/events?")
DELETED = "/api/topics/deleted/stream?start=earliest"
OTHERS = (
    "/api/topics/log/stream?start=0:0,1:1",
    "/api/topics/typed/stream?start=earliest",
    "/api/topics/emptied/stream?start=earliest",
    DELETED,
    "/api/stream?topics=new*",
    "/api/events?start=1",
    "/api/events?start=earliest&typeMatcher=^last",
)
LAST = "last"  # the value of each topic's final record


def events(response: httpx.Response) -> Iterator[dict[str, Any]]:
    """Absent fields are None, because a new `event` or `data` field changes what a client's handlers receive."""
    for filled, lines in itertools.groupby(response.iter_lines(), bool):
        fields: dict[str, list[str]] = {}
        for name, _, value in (line.partition(":") for line in lines if filled):
            if name:
                fields.setdefault(name, []).append(value.removeprefix(" "))
        if fields:
            event = dict.fromkeys(("id", "event", "data")) | {name: "\n".join(each) for name, each in fields.items()}
            with contextlib.suppress(TypeError, ValueError):
                event["data"] = json.loads(event["data"])
            yield event


def normalised(event: dict[str, Any]) -> dict[str, Any]:
    """A cursor lists its topics in the order of their IDs, which are random."""
    event = forms(event)
    return event | {"id": event["id"] and ";".join(sorted(event["id"].split(";"), key=len))}


def until_last(stream: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for event in stream:
        yield event
        if LAST in str(event["data"]):
            return


def post(client: httpx.Client, target: str, **body: Any) -> None:
    client.post(target, **body).raise_for_status()


def push(client: httpx.Client, value: str, *topics: str) -> None:
    """Only one partition of a topic gets records, because a stream has no order across partitions."""
    for topic in topics:
        body = {"value": {"text": value} if topic == "typed" else value}
        post(client, f"/api/topics/{topic}/records?partition={int(topic == 'log')}", json=body)


def prepare(client: httpx.Client) -> None:
    post(client, "/api/topics", json={"name": "log", "partitions": 2})
    post(client, "/api/topics", json={"name": "typed", "schema": {"text": "string"}})
    for name in ("idle", "emptied", "deleted"):
        post(client, "/api/topics", json={"name": name})
    for value in ("one", "two"):
        push(client, value, "log", "typed", "emptied")
    post(client, "/api/topics/emptied/empty")
    post(client, "/api/events?type=text", content=b"two\nlines")
    post(client, "/api/events?type=binary&encoding=base64", content=b"\xff")


def observe(directory: Path) -> dict[str, Any]:
    """The streams get their history and one new record. Then one topic is deleted, and the broker stops."""
    streams, found = {}, {}
    with contextlib.ExitStack() as opened:
        with broker(directory / "store", "--no-flight") as addresses:
            client = opened.enter_context(client_of(addresses))

            def follow(name: str, target: str, **headers: str) -> None:
                response = opened.enter_context(client.stream("GET", target, headers=headers))
                streams[name] = events(response.raise_for_status())
                found[name] = [next(streams[name])]

            prepare(client)
            for target in (*((route + start).rstrip("?&") for route in ROUTES for start in STARTS), *OTHERS):
                follow(target, target)
            for route in ROUTES:
                first = f"{route}start=earliest"
                found[first].append(next(streams[first]))
                follow(f"{route}Last-Event-ID", route.rstrip("?&"), **{"last-event-id": found[first][-1]["id"]})
            post(client, "/api/topics", json={"name": "new"})
            push(client, LAST, "log", "typed", "emptied", "deleted", "new")
            post(client, f"/api/events?type={LAST}", content=LAST)
            for name, stream in streams.items():
                found[name] += until_last(stream)
            client.delete("/api/topics/deleted").raise_for_status()
            found[DELETED] += streams[DELETED]
        return {name: list(map(normalised, [*found[name], *stream])) for name, stream in streams.items()}
