"""Pipes in the web console."""

import json

import pytest

from tests.support.console import Console
from tests.support.console_fixtures import MARKUP, browser, chromium  # noqa: F401
from tests.support.pipes import piped
from tests.support.protobuf import order

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_create_table_and_skip_a_stop(front, browser):  # noqa: F811
    console, store = Console(browser, front.url), front.store
    store.create_topic("orders").push_many(
        [json.dumps({"id": n, "at": "2026-01-01T00:00:00Z", MARKUP: 1.5}) for n in range(3)]
    )
    store.topic("orders").push(json.dumps({"id": MARKUP}))
    console.open("topic/orders")
    console.press("Create table…")
    console.expect_column("Column", ["id", "at", MARKUP, "_rescued"], "#preview")
    console.expect_column("Type", ["int64", "timestamp[us, tz=UTC]", "double", "string"], "#preview")
    console.type("key", "id")
    console.confirm("Create table")
    assert [(each.target, each.key, each.state) for each in store.run_pipes()] == [("orders-table", ("id",), "stopped")]
    console.see("#alerts", MARKUP)
    console.see("#panel .attention", MARKUP)
    assert store.pipe("orders-table").on_error == "rescue"
    browser.run("document.querySelector('#panel .attention + a').click()")
    console.expect_column("Offset", ["3"])
    console.open("topic/orders/pipes")
    console.confirm("Skip the problem of pipe orders-table", "Skip")
    store.run_pipes()
    console.open()
    console.expect("#pipes td", ["orders-table", "orders", "0", "3", "1", "0", "running"])


def test_protobuf_pipe_shows_its_message_and_warnings(front, browser):  # noqa: F811
    piped(front.store, b"\x08\1\x10\2", format="protobuf", proto=order("int32 id = 1;").data)
    console = Console(browser, front.url)
    console.open("topic/orders/pipes")
    console.see("#panel", "Protobuf (Order)")
    console.see("#panel", "#2")
    console.open()
    console.see("#alerts", "#2")
