"""The headers that a webhook's record keeps, and compressed pushes."""

import base64
import gzip
import tracemalloc

import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.http.webhook_headers import record_headers
from jjq.server.settings import tokens_in
from tests.support.http import RunningServer
from tests.support.pushed import all_records

URL = "/api/topics/t/value"
GZIP = {"content-encoding": "gzip"}


def stored_headers(store):
    return [record.headers and list(record.headers) for record in all_records(store.topic("t"))]


@pytest.mark.slow
@pytest.mark.parametrize("schema", [None, {"order": int}])
@pytest.mark.parametrize("query", ["", "&partition=0"])
def test_record_keeps_event_attributes_and_named_headers(front: RunningServer, schema, query):
    front.store.create_topic("t", schema=schema)
    url = f"{URL}?headers=X-Event,%20x-absent,CE-ID{query}"
    event = [("CE-ID", "e%201"), ("ce-type", "refund"), ("Content-Type", "application/json"), ("X-Other", "o")]
    for headers in (event, [("X-Event", "a%20"), ("x-event", "b"), ("content-type", "text/plain")], []):
        front.json("POST", url, content=b'{"order": 7}', headers=headers)
    assert stored_headers(front.store) == [
        [("ce-id", b"e 1"), ("ce-type", b"refund"), ("content-type", b"application/json")],
        [("x-event", b"a%20"), ("x-event", b"b")],
        None,
    ]


def test_structured_event_keeps_its_content_type_only_if_it_is_named(front: RunningServer):
    headers = {"Content-Type": "application/cloudevents+json"}
    for url in (URL, f"{URL}?headers=Content-Type"):
        front.json("POST", url, content=b'{"specversion": "1.0", "id": "1"}', headers=headers)
    assert stored_headers(front.store) == [None, [("content-type", b"application/cloudevents+json")]]


def test_attributes_are_unquoted_and_decoded_once():
    stored_by_sent = {
        b"Euro%20%e2%82%AC": "Euro €".encode(),
        b"%2541+": b"%41+",
        rb'"a \"b\" %22" ': b'a "b" "',
        b'say "hi" to 100%': b'say "hi" to 100%',
        b"%C0%A0": b"%C0%A0",
        b"caf\xe9": b"caf\xe9",
        b"": b"",
    }
    headers = record_headers([(b"ce-subject", value) for value in stored_by_sent], (), lambda _: False)
    assert [value for _, value in headers] == list(stored_by_sent.values())


def test_url_cannot_name_credentials_or_reserved_headers(front: RunningServer):
    front.store.create_topic("t")
    for name in ("Authorization", "proxy-authorization", "COOKIE", "JJQ-Not-Before", "jjq-object", "x-*", "a b"):
        assert front.code("POST", URL, params={"headers": f"x-id,{name}"}, content=b"x") == (400, "invalid_request")
    front.json("POST", URL, content=b"x", headers={"ce-id": "1", "jjq-not-before": "9" * 18, "cookie": "a=b"})
    assert stored_headers(front.store) == [[("ce-id", b"1")]]


def test_token_in_another_header_is_redacted(serve, tmp_path):
    jjq.open(tmp_path / "locked").close()
    tokens = TokenFile(tokens_in(tmp_path / "locked"))
    secret = tokens.create("sender", admin=("*",))[0]
    other_secret = tokens.create("other", read=("*",))[0]
    server = serve("locked")
    copies = {
        "ce-token": secret,
        "ce-other": f"https://example.com/?token={other_secret}&a=b",
        "x-basic": "Basic " + base64.b64encode(f"user:{secret}".encode()).decode(),
        "ce-standard": base64.b64encode(b"\xfb\xff\xfe" + secret.encode()).decode(),  # begins with +//+
        "ce-urlsafe": base64.urlsafe_b64encode(b"\xfb\xff\xfe" + secret.encode()).decode(),
        "x-encoded": f"Bearer%20{secret.replace('_', '%5F')}",
    }
    lookalike = "jjq_" + "a" * 70
    headers = {"authorization": f"Bearer {secret}", **copies, "ce-type": lookalike}
    server.json("POST", f"{URL}?headers=x-basic,x-encoded", content=b"x", headers=headers)
    assert dict(stored_headers(server.store)[0]) == dict.fromkeys(copies, b"[redacted]") | {
        "ce-type": lookalike.encode()
    }


@pytest.mark.slow
@pytest.mark.parametrize(("schema", "value"), [(None, b'{"id": 1}'), ({"id": int}, {"id": 1})])
def test_gzip_is_stored_decompressed(front: RunningServer, schema, value):
    topic = front.store.create_topic("t", schema=schema)
    body = gzip.compress(b'{"id"') + gzip.compress(b": 1}")
    front.json("POST", URL, content=body, headers=GZIP)
    front.json("POST", URL, content=iter([body[:9], body[9:]]), headers={"content-encoding": "X-Gzip"})
    front.json("POST", "/api/topics/t/records", content=body, headers=GZIP | {"content-type": "application/x-ndjson"})
    assert [record.value for record in all_records(topic)] == [value] * 3


def test_invalid_gzip_is_refused_and_undeclared_gzip_is_a_value(front: RunningServer):
    body = gzip.compress(b"x" * 100)
    for invalid_body in (b"plain", body[:-1], body + b"more", body[:-8] + bytes(8), body[:10] + b"\xff" * 20):
        assert front.code("POST", URL, content=invalid_body, headers=GZIP) == (400, "invalid_request")
    for encoding in ("br", "gzip, gzip"):
        headers = {"content-encoding": encoding}
        assert front.code("POST", URL, content=body, headers=headers) == (415, "unsupported_media_type")
    front.json("POST", URL, content=body)
    assert [record.value for record in all_records(front.store.topic("t"))] == [body]


def test_gzip_is_not_decompressed_beyond_the_limit(serve):
    server = serve("small", max_request_bytes=1 << 20, max_record_bytes=1024)
    assert server.code("POST", URL, content=gzip.compress(bytes(1025)), headers=GZIP) == (413, "record_too_large")
    body = gzip.compress(bytes(1 << 20)) * 100
    tracemalloc.start()
    try:
        assert server.code("POST", URL, content=body, headers=GZIP) == (413, "request_too_large")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10 << 20
