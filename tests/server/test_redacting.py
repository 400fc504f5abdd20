"""Redaction through a broker: permissions, the audit log and cached events."""

import contextlib
from types import SimpleNamespace

import httpx
import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings, tokens_in
from tests.support.redaction import (
    email,
    emails,
    people,
    reject_all,
    short_recheck,  # noqa: F401
    visits,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def served(tmp_path, monkeypatch):
    monkeypatch.setattr("jjq.server.flight.redacting._REPLY_S", 0)
    with contextlib.ExitStack() as stack:
        store = stack.enter_context(jjq.open(tmp_path, maintenance=False))
        tokens = TokenFile(tokens_in(tmp_path))
        admin = tokens.create("admin", admin=("visits*",))[0]
        user = tokens.create("user", read=("*",), write=("*",))[0]
        broker = Broker(ServerSettings(store=tmp_path, flight_port=0, http_port=0))
        stack.callback(broker.stop)
        urls = broker.start()
        yield SimpleNamespace(
            store=store,
            connect=lambda *names: stack.enter_context(
                jjq.connect(urls.flight, token=tokens.create("-".join(names), admin=names)[0])
            ),
            as_admin={"Authorization": f"Bearer {admin}"},
            admin=stack.enter_context(jjq.connect(urls.flight, token=admin)),
            user=stack.enter_context(jjq.connect(urls.flight, token=user)),
            http=stack.enter_context(
                httpx.Client(base_url=urls.http, headers={"Authorization": f"Bearer {user}"}, timeout=60)
            ),
        )


def test_redaction_needs_admin_and_logs_neither_values_nor_hidden_names(served, caplog):
    served.store.create_topic("visits").push_many([email(117)] * 2, keys=["a", "b"])
    where = f"value = '{email(117)}'"
    for name in ("visits.table", "private"):
        served.store.create_pipe("visits", name, schema={"email": str})
        served.store.create_topic(name, schema={"email": str}, exist_ok=True)
    with pytest.raises(jjq.Forbidden):
        served.user.redact("visits", where)
    caplog.clear()
    with caplog.at_level("INFO", "jjq.audit"):
        assert served.admin.redact("visits", where, columns=["_key"]) == 2
    lines = [(line.message, line.fields) for line in caplog.records if line.name == "jjq.audit"]
    assert lines == [("topic.redact", {"caller": "admin", "topic": "visits", "columns": ["_key"]})]
    assert [text in caplog.text for text in ("visits.table", "private", email(117))] == [True, False, False]


@pytest.mark.parametrize("path", ["/api/topics/events/stream?start=earliest", "/api/events?start=earliest"])
def test_a_new_event_stream_gets_no_cached_values(served, path):
    def replay():
        lines = stack.enter_context(served.http.stream("GET", path)).raise_for_status().iter_lines()
        stack.callback(lines.close)
        text = ""
        while "Ann" not in text:
            text += next(lines)
        return text

    for body in (b"Bob", b"Ann"):
        served.http.post("/api/events?type=visit", content=body).raise_for_status()
    with contextlib.ExitStack() as stack:
        assert "Bob" in replay()
        served.store.redact("events", "contains(body, 'Bob')")
        assert "Bob" not in replay()


def test_http_route_needs_admin_and_is_audited_without_the_condition(served, caplog):
    topic, body = visits(served.store), {"where": f"email = '{email(117)}'", "columns": ["email"]}
    assert served.http.post("/api/topics/visits/redact", json=body).status_code == 403
    caplog.clear()
    with caplog.at_level("INFO", "jjq.audit"):
        answer = served.http.post("/api/topics/visits/redact", json=body, headers=served.as_admin)
        invalid = served.http.post(
            "/api/topics/visits/redact", json={"where": body["where"] + " AND"}, headers=served.as_admin
        )
    assert (answer.json(), invalid.status_code) == ({"records": 2, "copied_records": 0, "copies": []}, 400)
    assert email(117) not in topic.read().read_all()["email"].to_pylist()
    lines = [(line.message, line.fields) for line in caplog.records if line.name == "jjq.audit"]
    assert lines[0][0] == "topic.redact"
    assert email(117) not in str(lines)


def test_dead_letters_need_admin_unless_their_topic_is_the_channels_default(served):
    store = served.store
    store.create_topic("visits", schema=people([0]).schema).push_table(people([1, 2]))
    default_name = reject_all(store, "visits")
    assert served.connect("visits").redact("visits", "user = 1") == 1
    assert emails(store, default_name) == [None, email(2)]
    reject_all(store, "visits", "audit", dead_letter="private")
    with pytest.raises(jjq.Forbidden) as raised:
        served.admin.redact("visits", "user = 2")
    reply = served.http.post("/api/topics/visits/redact", json={"where": "user = 2"}, headers=served.as_admin)
    assert reply.status_code == 403
    assert "private" not in str(raised.value) + reply.text
    assert emails(store) == emails(store, default_name) == emails(store, "private") == [None, email(2)]
    assert served.connect("visits", "private").redact("visits", "user = 2") == 1
    assert emails(store, "private") == [None, None]


def test_replaced_topic_needs_admin_on_its_former_name_or_its_erasure(served):
    store = served.store
    store.create_topic("private", schema=people([0]).schema).push_table(people([1, 2]))
    store.delete_rows("private", "user = 1")
    store.rename_topic("private", "visits")
    with pytest.raises(jjq.Forbidden, match="erase_replaced"):
        served.admin.redact("visits", "user = 2")
    assert emails(store) == [email(2)]
    served.admin.erase_replaced("visits")
    assert served.admin.redact("visits", "user = 2") == 1
