"""Tokens in a header or in the console's cookie: what each may see, and what ends on revocation."""

import json
from pathlib import Path

import httpx
import pytest

import jjq
from jjq.base.clock import now_us
from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from tests.support.http import HttpServerFactory, RunningServer
from tests.support.stores import without_active_file


@pytest.fixture
def tokens(tmp_path: Path) -> dict[str, str]:
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("orders.new").push(b"x")
        store.create_topic("secret").push(b"x")
        store.create_subscriber("secret", "spy").close()
        store.channel("secret", "work", create=True).close()
    file = TokenFile(tokens_in(tmp_path / "store"))
    return {
        "operator": file.create("operator", admin=("*",))[0],
        "reader": file.create("reader", read=("orders.*", "events"))[0],
        "writer": file.create("writer", write=("orders.*", "events"))[0],
    }


@pytest.fixture
def locked(tokens: dict[str, str], serve: HttpServerFactory) -> RunningServer:
    return serve(heartbeat_s=0.1)


def bearer(token: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token}"}


def test_a_token_comes_in_a_header(locked: RunningServer, tokens: dict[str, str]) -> None:
    assert locked.code("GET", "/api/topics") == (401, "unauthorized")
    assert locked.client.get("/api/topics").headers["www-authenticate"].startswith("Bearer")
    for wrong in ("x", "Bearer", "Basic x", "Bearer x y"):
        assert locked.code("GET", "/api/topics", headers={"authorization": wrong})[0] in (400, 401)
    assert len(locked.json("GET", "/api/topics", headers=bearer(tokens["operator"]))["topics"]) == 2


@pytest.mark.slow
def test_token_sees_only_permitted_items(locked: RunningServer, tokens: dict[str, str]) -> None:
    headers = bearer(tokens["reader"])
    assert [each["name"] for each in locked.json("GET", "/api/topics", headers=headers)["topics"]] == ["orders.new"]
    for path in ("/api/subscribers", "/api/channels", "/api/stats", "/stats?format=json"):
        assert "secret" not in locked.client.get(path, headers=headers).text
    for path in ("/metrics", "/api/writers", "/api/topics/secret", "/api/subscribers/spy", "/stats?topic=secret"):
        assert locked.code("GET", path, headers=headers) == (403, "forbidden")
    with locked.stream("/api/stats/stream", headers=headers) as events:
        found = json.loads(events.next().data)
    assert [each["name"] for each in found["topics"]] == ["orders.new"]
    assert (found["subscribers"], found["channels"]) == ([], [])


def test_damage_is_reported_only_to_tokens_that_may_read_the_topic(
    locked: RunningServer, tokens: dict[str, str]
) -> None:
    with without_active_file(locked.store.path, locked.store.topic("secret").id):
        for path in ("/api/stats", "/stats?format=json"):
            told = {
                who: [each["topic"] for each in locked.json("GET", path, headers=bearer(tokens[who]))["damaged"]]
                for who in ("reader", "operator")
            }
            assert (told["reader"], set(told["operator"])) == ([], {"secret"})


def test_events_use_the_permissions_of_their_topic(locked: RunningServer, tokens: dict[str, str]) -> None:
    reader, writer = bearer(tokens["reader"]), bearer(tokens["writer"])
    assert locked.code("POST", "/api/events?type=t", content=b"x", headers=reader) == (403, "forbidden")
    assert locked.client.post("/api/events?type=t", content=b"x", headers=writer).status_code == 200
    assert locked.code("GET", "/api/events", headers=writer) == (403, "forbidden")


def test_a_browser_has_its_token_in_a_cookie(locked: RunningServer, tokens: dict[str, str]) -> None:
    with httpx.Client(base_url=locked.url, timeout=60) as browser:
        assert browser.get("/").status_code == 200
        assert browser.post("/api/session", json={"token": "wrong"}).status_code == 401
        assert browser.post("/api/session", json={"token": "x" * 10_000}).status_code == 413
        answer = browser.post("/api/session", json={"token": tokens["operator"]})
        assert answer.json() == {"name": "operator"}
        cookie = answer.headers["set-cookie"].lower()
        assert "httponly" in cookie
        assert "samesite=strict" in cookie
        assert browser.get("/api/session").json()["name"] == "operator"
        # A browser without SameSite support would send the cookie from another site, so the origin is checked too.
        evil = {"origin": "https://evil.example"}
        assert browser.post("/api/topics/secret/empty", headers=evil).json()["code"] == "wrong_origin"
        assert browser.post("/api/topics/secret/empty", headers={"origin": locked.url}).status_code == 204
        assert browser.delete("/api/session").status_code == 204
        assert browser.get("/api/topics").status_code == 401


@pytest.mark.parametrize("other", ['prefs={"theme":"dark"}', "name=Ann Lee", "city=Zürich", "flag", 'open="quote'])
@pytest.mark.slow
def test_other_cookies_do_not_block_a_login(locked: RunningServer, tokens: dict[str, str], other: str) -> None:
    own = httpx.post(f"{locked.url}/api/session", json={"token": tokens["reader"]}).headers["set-cookie"].split(";")[0]
    assert locked.json("GET", "/api/session", headers={"cookie": f"{other}; {own}".encode()})["name"] == "reader"


@pytest.mark.slow
def test_two_brokers_on_one_host_keep_their_logins(
    locked: RunningServer, tokens: dict[str, str], serve: HttpServerFactory, tmp_path: Path
) -> None:
    jjq.open(tmp_path / "second").close()
    secret = TokenFile(tokens_in(tmp_path / "second")).create("second", read=("*",))[0]
    sessions = [f"{each.url}/api/session" for each in (locked, serve("second"))]
    with httpx.Client(timeout=60) as browser:
        for url, token in zip(sessions, (tokens["reader"], secret), strict=True):
            browser.post(url, json={"token": token})
        assert [browser.get(url).json()["name"] for url in sessions] == ["reader", "second"]
        browser.delete(sessions[1])
        assert [browser.get(url).status_code for url in sessions] == [200, 401]


def test_the_session_lists_permissions_by_topic(locked: RunningServer, tokens: dict[str, str]) -> None:
    found = [
        locked.json("GET", f"/api/session{query}", headers=bearer(tokens["writer"]))
        for query in ("", "?topic=orders.new", "?topic=secret")
    ]
    assert [each["can"] for each in found] == [[], ["write"], []]
    assert found[0]["can_somewhere"] == ["write"]


def ticket_url(server: RunningServer, token: str, url: str, **fields: int) -> str:
    return server.json("POST", "/api/tickets", json={"url": url, **fields}, headers=bearer(token))["url"]


@pytest.mark.slow
def test_a_ticket_opens_only_its_stream(locked: RunningServer, tokens: dict[str, str]) -> None:
    for path in ("/api/topics/orders.new/stream", "/api/stream?topics=orders.*"):
        url = ticket_url(locked, tokens["operator"], path)
        assert tokens["operator"] not in url
        with locked.stream(f"{url}&start=earliest") as events:
            assert json.loads(events.next().data)["value"] == "x"
        changed = [url.replace("orders.new", "secret").replace("orders.*", "*"), url.replace("stream", "records")]
        for other in (*changed, url.replace("ticket=", "ticket=1"), url[:-1], f"{url[:-1]}é"):
            assert locked.code("GET", other) == (401, "unauthorized")
    url = ticket_url(locked, tokens["reader"], "/api/topics/secret/stream")
    assert locked.code("GET", url) == (403, "forbidden")
    for wrong in ("/api/topics", "http://host/api/events", "/api/events?ticket=1", "/api/events?typeMatcher=é"):
        body = {"url": wrong}
        assert locked.code("POST", "/api/tickets", json=body, headers=bearer(tokens["reader"]))[0] == 400


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["expired", "revoked"])
def test_a_ticket_ends_with_its_time_or_token(
    locked: RunningServer, tokens: dict[str, str], monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    url = ticket_url(locked, tokens["reader"], "/api/topics/orders.new/stream?start=1", seconds=600)
    with locked.stream(url) as events:
        if cause == "expired":
            monkeypatch.setattr("jjq.server.auth.guard.Guard.now_us", lambda _: now_us() + 602 * 10**6)
        else:
            TokenFile(tokens_in(locked.store.path)).revoke("reader")
        assert json.loads(events.next().data)["code"] == "unauthorized"
    assert locked.code("GET", url) == (401, "unauthorized")


def test_a_ticket_url_works_without_authentication(front: RunningServer) -> None:
    url = front.json("POST", "/api/tickets", json={"url": "/api/stats/stream"})["url"]
    with front.stream(url) as events:
        assert events.next().type == "stats"
    assert front.code("GET", url, headers={"host": "other.example"}) == (421, "wrong_host")


def test_request_with_a_token_may_use_any_host_name(locked: RunningServer, tokens: dict[str, str]) -> None:
    headers = {"host": "broker.example", **bearer(tokens["operator"])}
    assert locked.client.get("/api/topics", headers=headers).status_code == 200


@pytest.mark.slow
def test_a_stream_ends_when_its_token_is_revoked(locked: RunningServer, tokens: dict[str, str]) -> None:
    with locked.stream("/api/topics/orders.new/stream", headers=bearer(tokens["reader"])) as events:
        TokenFile(tokens_in(locked.store.path)).revoke("reader")
        assert "unauthorized" in events.next().data
        with pytest.raises(StopIteration):
            events.next()
