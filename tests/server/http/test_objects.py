"""Large objects over HTTP: uploads, full and range downloads, and errors."""

import hashlib
import itertools
import os

import pyarrow as pa
import pytest

from jjq.server.http.requests import Request
from jjq.server.http.routes import objects
from tests.support.http import HttpServerFactory, RunningServer

pytestmark = pytest.mark.sampled(fast=1)

BODY = os.urandom(300_000)


@pytest.fixture
def kept(front: RunningServer) -> str:
    """The path of an object."""
    front.store.create_topic("t")
    made = front.json("POST", "/api/topics/t/objects?value=cat.png&key=cats", status=201, content=BODY)
    assert (made["value"], made["key"], made["offset"]) == ("cat.png", "cats", 0)
    assert made["headers"] == [["jjq-object", f"sha256:{hashlib.sha256(BODY).hexdigest()}"]]
    return "/api/topics/t/partitions/0/records/0/object"


def test_object_is_stored_and_downloaded_in_full(front: RunningServer, kept: str) -> None:
    answer = front.client.get(kept)
    assert (answer.status_code, answer.content) == (200, BODY)
    assert answer.headers["accept-ranges"] == "bytes"
    head = front.client.head(kept)
    assert (head.headers["content-length"], head.content) == (str(len(BODY)), b"")
    listed = front.json("GET", "/api/objects")["objects"]
    assert [(each["bytes"], each["references"]) for each in listed] == [(len(BODY), 1)]
    record = next(iter(front.store.topic("t").records(front.store.topic("t").plan(0, 0, 1))))
    with front.store.open_object(record) as file:
        assert file.read() == BODY
    assert not [each for each in front.store.path.rglob("*") if each.suffix == ".new"]


@pytest.mark.parametrize(
    ("wanted", "start", "end"),
    [
        ("bytes=0-0", 0, 1),
        ("bytes=10-99", 10, 100),
        ("bytes=299990-", 299_990, 300_000),
        ("bytes=-7", 299_993, 300_000),
        ("bytes=1-999999999", 1, 300_000),
        ("bytes=-999999999", 0, 300_000),
    ],
)
def test_a_range_of_an_object(front: RunningServer, kept: str, wanted: str, start: int, end: int) -> None:
    answer = front.client.get(kept, headers={"range": wanted})
    assert answer.content == BODY[start:end]
    if end - start < len(BODY):
        assert answer.status_code == 206
        assert answer.headers["content-range"] == f"bytes {start}-{end - 1}/{len(BODY)}"
    else:
        assert answer.status_code == 200


@pytest.mark.parametrize("wanted", ["bytes=300000-", "bytes=-0"])
def test_empty_range_is_refused(front: RunningServer, kept: str, wanted: str) -> None:
    answer = front.client.get(kept, headers={"range": wanted})
    assert (answer.status_code, answer.headers["content-range"]) == (416, f"bytes */{len(BODY)}")


@pytest.mark.parametrize("wanted", ["bytes=5-1", "bytes=-", "lines=0-1", "bytes=0-1,3-4"])
def test_unsupported_range_returns_the_full_object(front: RunningServer, kept: str, wanted: str) -> None:
    answer = front.client.get(kept, headers={"range": wanted})
    assert (answer.status_code, answer.content) == (200, BODY)


def test_a_topic_with_a_schema_takes_columns_beside_an_object(front: RunningServer) -> None:
    front.store.create_topic("typed", schema=pa.schema([("name", pa.string())]))
    path = "/api/topics/typed/objects"
    made = front.json("POST", path, status=201, params={"value": '{"name": "cat"}'}, content=b"")
    assert made["value"] == {"name": "cat"}
    answer = front.client.get("/api/topics/typed/partitions/0/records/0/object")
    assert (answer.status_code, answer.content) == (200, b"")
    assert front.code("POST", path, content=b"x") == (400, "schema_mismatch")
    assert front.code("POST", path, params={"value": "cat"}, content=b"x") == (400, "invalid_request")


def test_invalid_and_oversized_objects_are_refused(serve: HttpServerFactory) -> None:
    front = serve(max_object_bytes=1024)
    topic = front.store.create_topic("t")
    topic.push(b"x")
    assert front.code("GET", "/api/topics/t/partitions/0/records/0/object") == (400, "invalid_argument")
    assert front.code("GET", "/api/topics/t/partitions/0/records/1/object") == (404, "record_not_found")
    assert front.code("POST", "/api/topics/t/objects", content=b"x" * 1025) == (413, "request_too_large")
    in_pieces = (b"x" * 600 for _ in range(2))  # no declared length
    assert front.code("POST", "/api/topics/t/objects", content=in_pieces) == (413, "request_too_large")
    assert topic.offsets()[0].end == 1
    assert front.store.list_objects() == []


@pytest.mark.slow
def test_an_object_is_read_no_further_when_its_client_has_gone(
    front: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "_CHUNK_BYTES", 1024)
    front.store.create_topic("t").push_file(bytes(64 << 20))
    pieces = itertools.count()
    allow = Request.authorize

    def counted(request: Request, action: str, topic: str | None) -> None:
        next(pieces)
        allow(request, action, topic)

    monkeypatch.setattr(Request, "authorize", counted)
    with front.client.stream("GET", "/api/topics/t/partitions/0/records/0/object") as answer:
        next(answer.iter_raw())
    while front.http._state.counters.running_counts["read_object"]:
        front.client.get("/readyz")
    assert next(pieces) < 32 << 10  # out of 65,536 pieces


def test_only_a_valid_upload_creates_its_topic(front: RunningServer) -> None:
    front.json("POST", "/api/topics/new/objects?partition=3", status=400, content=BODY)
    assert front.store.topics() == []
    assert front.json("POST", "/api/topics/new/objects", status=201, content=BODY)["offset"] == 0
    assert front.client.get("/api/topics/new/partitions/0/records/0/object").content == BODY


def test_a_download_with_a_reference_never_gives_another_object(front: RunningServer, kept: str) -> None:
    front.store.topic("t").push_file(b"other", "dog.png")
    second = kept.replace("/records/0/", "/records/1/")
    path = f"{second}?reference=sha256:{hashlib.sha256(b'other').hexdigest()}"
    assert front.client.get(path).content == b"other"
    front.store.delete_rows("t", "_offset = 1")  # the first record moves up to that offset
    assert (front.client.get(path).status_code, front.client.get(second).content) == (404, BODY)
