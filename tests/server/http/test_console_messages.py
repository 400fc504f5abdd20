"""The web console's errors and alerts use its own terms, and lead somewhere. These tests run in Chromium."""

from datetime import datetime

import pytest

import jjq
from tests.support.console import Console
from tests.support.console_fixtures import browser, chromium, console, store
from tests.support.old_settings import allowing_keyed_retention

__all__ = ["browser", "chromium", "console", "store"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def error_about(console: Console, subject: str, selector: str = "dialog .attention") -> str:
    console.see(selector, subject)
    (message,) = console.texts(selector)
    return message


def test_taken_name_is_reported_without_a_parameter_of_the_api(console: Console, store: jjq.Store) -> None:
    console.open()
    console.type("New topic…", "Enter", "orders", "Enter")
    assert "exist_ok" not in error_about(console, "orders")
    console.type("name", "other")
    console.confirm("Create")
    assert store.topic("other").partitions == 1


def test_invalid_setting_is_reported_with_its_value_and_limit(console: Console) -> None:
    console.open("topic/orders/settings")
    console.type("partitions", "2000", "Enter")
    console.press("Save")
    message = error_about(console, "partitions")
    assert "2000" in message
    assert "1024" in message
    assert set("$`{").isdisjoint(message)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("value", ["null", "[1]", "7", '"text"'])
def test_value_that_is_no_row_is_reported_in_terms_of_json(console: Console, store: jjq.Store, value: str) -> None:
    store.create_topic("t", schema={"id": int})
    console.open("topic/t")
    console.press("Push…")
    console.type("value", value)
    console.press("Push")
    message = error_about(console, "object")
    assert "pydantic" not in message
    assert "$" not in message
    assert "/api" not in message


def test_unknown_column_is_reported_without_a_route(console: Console, store: jjq.Store) -> None:
    store.create_topic("t", schema={"id": int})
    console.open("topic/t")
    console.press("Push…")
    console.type("value", '{"id": 1, "other": 2}')
    console.press("Push")
    assert "/api" not in error_about(console, "--add-column")


def test_advice_for_a_time_without_a_zone_works(console: Console, store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"at": datetime})
    console.open("topic/t")
    console.press("Push…")
    console.type("value", '{"at": "2026-03-01 12:00"}')
    console.press("Push")
    example = error_about(console, "zone").split("'")[-2]
    console.type("value", f'{{"at": "{example}"}}')
    console.confirm("Push")
    assert topic.head(1)["at"].to_pylist() == [datetime.fromisoformat(example)]


def test_repeated_column_is_reported_without_json(console: Console) -> None:
    console.open()
    console.type("New topic…", "Enter", "t")
    console.type("columns", "size: int64", "Enter", "size: string")
    console.press("Create")
    assert "JSON" not in error_about(console, "size")


def test_loss_in_a_table_names_the_box_that_skips_it(console: Console, store: jjq.Store) -> None:
    with allowing_keyed_retention():
        topic = store.create_topic("t", schema={"id": int}, key="id", segment_rows=1, retention_segments=1)
    for number in range(4):
        topic.push({"id": number})
    store.maintain()
    console.open("topic/t/table")
    (label,) = console.browser.until("return document.forms[0] && [document.forms[0].skip.parentNode.textContent]")
    assert "on_data_loss" not in error_about(console, label, "#table-note")
    console.type("skip", "Space")
    console.see("#records td[data-title='id']", "3")


def test_alert_for_lag_links_to_the_reader(console: Console, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jjq.engine.jobs.rule.BEHIND_S", 0)
    console.open("topic/orders/schema")
    console.press("orders/billing")
    console.see("#panel h2", "billing")
