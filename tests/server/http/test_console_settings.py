"""A topic's settings in the web console, in Chromium."""

import time

import pytest

import jjq
from tests.support.console import Console
from tests.support.console_fixtures import browser, chromium, console, store  # noqa: F401
from tests.support.old_settings import allowing_keyed_retention

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_settings_use_human_units_and_send_only_changes(console: Console, store: jjq.Store) -> None:
    values = "return ['retention', 'segment_bytes'].map((name) => document.forms[0][name].value)"
    console.open("topic/orders/settings")
    console.type("retention_bytes", "10", "Enter")
    console.see(".error #message", "10 MiB")
    assert console.browser.run(values) == ["7 days", "64 MiB"]
    expected = store.alter_topic("orders", segment_bytes=2**20 + 1).describe()["config"]
    console.type("retention_bytes", "1.5 GiB")
    console.type("retention", "soon", "Enter")
    console.press("Save")
    console.see("dialog .attention", "soon")
    console.confirm("Cancel")
    console.type("retention", "36h", "Enter")
    console.see("dialog", "36 hours")
    console.confirm("Save")
    expected |= {"retention_us": 36 * 3600 * 10**6, "retention_bytes": 3 << 29}
    assert store.topic("orders").describe()["config"] == expected
    assert console.browser.run(values) == ["36 hours", "1048577 B"]
    console.type("retention", "Backspace", "Enter")
    console.confirm("Save")
    assert store.topic("orders").describe()["config"] == expected | {"retention_us": None}


@pytest.mark.exhaustive
def test_keyed_topic_offers_a_retention_only_if_it_has_one(console: Console, store: jjq.Store) -> None:
    store.create_topic("people", schema={"id": int}, key="id")
    console.open("topic/people/settings")
    console.type("history", "36h")
    assert console.browser.run("return document.forms[0].retention === undefined")
    with allowing_keyed_retention():
        store.create_topic("old", schema={"id": int}, key="id", retention="1 day")
    console.open("topic/old/settings")
    console.type("retention", "36h", "Enter")
    console.see("dialog", "history")
    console.confirm("Save")
    assert store.topic("old").config.retention_us == 36 * 3600 * 10**6


def test_history_of_a_topic_without_a_key_is_shown_and_saved(console: Console, store: jjq.Store) -> None:
    store.create_topic("bronze", schema={"id": int}, history="30 days")
    console.open("topic/bronze/settings")
    console.see("legend", "History")
    assert console.browser.run("return document.forms[0].history.value") == "30 days"
    console.type("history", "36h", "Enter")
    console.confirm("Save")
    config = store.topic("bronze").config
    assert (config.replaced_history_us, config.history_us) == (36 * 3600 * 10**6, None)


def test_settings_show_the_last_redaction(console: Console, store: jjq.Store, monkeypatch) -> None:
    monkeypatch.setattr("jjq.engine.redaction_state.RECHECK_S", 0)
    store.create_topic("people", schema={"name": str}).push({"name": "Ann"})
    store.redact("people", "name = 'Ann'")
    at = time.gmtime(store.topic("people").describe()["redacted_at"] // 10**6)
    console.open("topic/people/settings")
    console.see(".figures.plain", "Last redaction")
    console.see(".figures.plain", time.strftime("%H:%M:%S", at))


def test_topic_pause_empty_and_delete(console: Console, store: jjq.Store) -> None:
    console.open("topic/orders/settings")
    console.press("Pause channels")
    console.expect(":focus", ["Unpause channels"])
    console.confirm("Empty topic orders", "Empty")
    assert (store.topic("orders").paused, store.topic("orders").describe()["records"]) == (True, 0)
    console.confirm("Delete topic orders", "Delete")
    console.expect("#topics a", ["orders.workers.dead"])
    console.open("topic/orders")
    console.see("#panel .attention", "orders")
