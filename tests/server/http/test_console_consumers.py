"""The console's subscribers, channels and Kafka groups, and the actions that it offers to each token."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from tests.support.browser import Browser
from tests.support.console import Console
from tests.support.console_fixtures import MARKUP, browser, chromium, console, fill, store
from tests.support.http import HttpServerFactory
from tests.support.job_commits import backdated
from tests.support.kafka import kafka_serving
from tests.support.kafka_transactions import Transactor

__all__ = ["browser", "chromium", "console", "store"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


LogIn = Callable[..., Console]
DEAD_LETTER_STATES = "#records .dead-letter:not([aria-busy])"


@pytest.fixture
def locked_store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "locked", maintenance=False) as opened:
        yield fill(opened)


@pytest.fixture
def log_in(serve: HttpServerFactory, locked_store: jjq.Store, browser: Browser, tmp_path: Path) -> LogIn:
    """A function that serves `locked_store`, and logs in with a token that has the given permissions."""

    def start(**permissions: tuple[str, ...]) -> Console:
        secret = TokenFile(tokens_in(tmp_path / "locked")).create("operator", **permissions)[0]
        console = Console(browser, serve("locked").url)
        console.open()
        console.type("token", secret, "Enter")
        console.see("#status", "Live")
        return console

    return start


def expect_moves(console: Console, old_positions: list[str], new_positions: list[str]) -> None:
    console.expect_column("Old position", old_positions, "dialog")
    console.expect_column("New position", new_positions, "dialog")


def expect_offered(console: Console, route: str, ready: str, labels: list[str]) -> None:
    """Open a page, wait for an element, and then for exactly these visible buttons, in any order."""
    console.open(route)
    console.see(ready, "")
    buttons = "[...document.querySelectorAll('#page button:not(.link)')].filter((each) => each.checkVisibility())"
    script = f"return String({buttons}.map((each) => each.textContent).sort()) === String(arguments[0].sort())"
    console.browser.until(script, labels)


def group_positions(store: jjq.Store) -> list[int | None]:
    return [partition.position for partition in store.group("g").partitions]


def test_lag_of_a_kafka_group(console: Console, store: jjq.Store) -> None:
    with kafka_serving(store.location) as broker:
        assert broker.wire().commit(MARKUP, "orders", 53) == 0
    console.open()
    console.expect_column("Lag", ["59", "110", "67"])
    console.see("#lag .legend", "Groups 67")
    console.press(f"orders/{MARKUP}")
    console.see("h2", f"Kafka group {MARKUP}")
    console.expect_column("Position", ["53", "no commit"])
    console.press(f"Reset group {MARKUP}")
    console.type("start", "-2", "Enter")
    expect_moves(console, ["53", "no commit"], ["58", "58"])
    console.confirm("Reset")
    console.expect_column("Lag", ["2", "2"])
    console.open("topic/orders/settings")
    console.press("Delete topic orders")
    console.see("dialog", f"1 Kafka group: {MARKUP}")
    console.open("topic/orders/consumers")
    console.press(f"Kafka group {MARKUP}", f"Delete group {MARKUP}")
    console.confirm("Delete")
    assert store.groups() == []


def test_subscriber_seek_empty_and_delete(console: Console, store: jjq.Store) -> None:
    lag = "[aria-label='Lag of billing']"
    console.open("topic/orders/consumers")
    console.expect_column("Lag", ["50", "60"], lag)
    console.press("Seek subscriber billing")
    console.type("start", "55", "Tab", "1")
    console.press("Preview")
    expect_moves(console, ["0"], ["55"])
    console.confirm("Seek")
    console.expect_column("Lag", ["50", "5"], lag)
    console.type("Delete subscriber billing", "Enter", "Enter")  # Cancel has the focus
    console.press("Empty subscriber billing")
    expect_moves(console, ["10", "55"], ["60", "60"])
    console.confirm("Empty")
    assert store.subscriber("billing").positions() == {0: 60, 1: 60}
    console.confirm("Delete subscriber billing", "Delete")
    assert store.subscribers() == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("opener", ["Seek subscriber billing", "Reset group g"])
def test_time_of_day_is_refused_and_both_remedies_work(console: Console, store: jjq.Store, opener: str) -> None:
    store.reset_group("g", {0: 10, 1: 0}, topic="orders", create=True)
    console.open("topic/orders/consumers")
    console.press(opener)
    for text in ("00:30", "1:15", "00:00:30"):
        console.type("start", text, "Enter")
        console.see("dialog .attention", text)
    console.type("start", "2026-01-01 00:00:30", "Enter")
    expect_moves(console, ["10", "0"], ["15", "15"])
    console.confirm("Cancel")

    console.press(opener)
    console.type("partition", "0")
    console.type("start", "30", "Enter")
    expect_moves(console, ["10"], ["30"])
    assert store.subscriber("billing").positions() == {0: 10, 1: 0}
    assert group_positions(store) == [10, 0]


def test_jump_to_a_time_of_day_is_refused(console: Console) -> None:
    console.open("topic/orders")
    console.type("start", "00:30", "Enter")
    console.see("#records-note .attention", "00:30")


def test_seek_goes_to_the_positions_that_it_showed(console: Console, store: jjq.Store) -> None:
    console.open("topic/orders/consumers")
    console.press("Seek subscriber billing")
    console.type("start", "latest", "Enter")
    expect_moves(console, ["10", "0"], ["60", "60"])
    store.topic("orders").push("later", partition=0)
    console.confirm("Seek")
    assert store.subscriber("billing").positions() == {0: 60, 1: 60}


def test_empty_never_moves_a_subscriber_back(console: Console, store: jjq.Store) -> None:
    console.open("topic/orders/consumers")
    console.press("Empty subscriber billing")
    expect_moves(console, ["10", "0"], ["60", "60"])
    store.topic("orders").push("later", partition=0)
    store.subscriber("billing").seek({0: 61})
    console.confirm("Empty")
    assert store.subscriber("billing").positions() == {0: 61, 1: 60}


@pytest.mark.parametrize(("verb", "subject"), [("Seek", "subscriber billing"), ("Reset", "group g")])
def test_seek_is_refused_if_a_client_has_moved_on(console: Console, store: jjq.Store, verb: str, subject: str) -> None:
    store.reset_group("g", {0: 10, 1: 0}, topic="orders", create=True)
    console.open("topic/orders/consumers")
    console.press(f"{verb} {subject}")
    console.type("start", "now", "Enter")
    expect_moves(console, ["10", "0"], ["60", "60"])
    store.topic("orders").push("later", partition=0)
    store.subscriber("billing").seek({0: 61})
    store.reset_group("g", {0: 61})
    console.press(verb)
    console.see("dialog .attention", subject)
    assert store.subscriber("billing").positions() == {0: 61, 1: 0}
    assert group_positions(store) == [61, 0]


@pytest.mark.parametrize("text", ["2026-01-01 0:00:30", "2026-01-01 00:00:30 UTC"])
def test_time_may_have_a_short_hour_or_name_its_zone(console: Console, text: str) -> None:
    console.open("topic/orders/consumers")
    console.press("Seek subscriber billing")
    console.type("start", text, "Enter")
    expect_moves(console, ["10", "0"], ["15", "15"])


def test_reset_of_several_topics_goes_to_the_positions_that_it_showed(console: Console, store: jjq.Store) -> None:
    refunds = store.create_topic("refunds")
    refunds.push("first")
    for topic in ("orders", "refunds"):
        store.reset_group("g", "earliest", topic=topic, create=True)
    console.open("group/g")
    console.press("Reset group g")
    console.type("start", "latest", "Enter")
    console.expect_column("Topic", ["orders", "orders", "refunds"], "dialog")
    expect_moves(console, ["0", "0", "0"], ["60", "60", "1"])
    refunds.push("later")
    console.confirm("Reset")
    assert group_positions(store) == [60, 60, 1]


def test_reset_that_fails_in_one_topic_moves_the_group_in_none(console: Console, store: jjq.Store) -> None:
    refunds = store.create_topic("refunds")
    refunds.push_many(["first", "second"])
    for topic in ("orders", "refunds"):
        store.reset_group("g", "latest", topic=topic, create=True)
    console.open("group/g")
    console.press("Reset group g")
    console.type("start", "earliest", "Enter")
    expect_moves(console, ["60", "60", "2"], ["0", "0", "0"])
    refunds.trim(1)
    console.press("Reset")
    console.see("dialog .attention", "refunds")
    assert group_positions(store) == [60, 60, 2]


@pytest.mark.exhaustive
def test_only_allowed_actions_are_offered(log_in: LogIn, locked_store: jjq.Store) -> None:
    locked_store.create_topic("inbox")
    console = log_in(read=("orders",), write=("inbox",))
    console.expect("#topics a", ["orders"])
    expect_offered(console, "", "#topics a", [])
    expect_offered(console, "topic/orders", "#records tr", ["Show", "Download shown records", "Load more"])
    expect_offered(console, "topic/orders/consumers", "h3", ["Requeue dead letters"])
    expect_offered(console, "topic/orders/settings", "fieldset:disabled", [])
    expect_offered(console, "topic/inbox", "#panel section", ["Push…"])
    assert console.texts(".tabs a:not([hidden])") == ["Records", "Schema", "Settings"]


def add_groups_and_transactions(store: jjq.Store) -> None:
    """Add a group and a transaction named `own` on `orders`, and others named `both` that also use `refunds`."""
    store.create_topic("refunds")
    with kafka_serving(store.location) as broker:
        for name, topics in {"own": ["orders"], "both": ["orders", "refunds"]}.items():
            transactor = Transactor.started(broker.wire(), name)
            for topic in topics:
                store.reset_group(name, "earliest", topic=topic, create=True)
                transactor.write(topic, [b"a"])


def test_reader_of_all_topics_is_offered_no_change_of_consumers(log_in: LogIn, locked_store: jjq.Store) -> None:
    add_groups_and_transactions(locked_store)
    console = log_in(read=("*",))
    expect_offered(console, "", "#transactions tr", [])
    expect_offered(console, "group/own", "h3", [])
    expect_offered(console, "topic/orders/consumers", "h3", ["Requeue dead letters"])


def test_admin_of_one_topic_is_offered_only_its_changes(log_in: LogIn, locked_store: jjq.Store) -> None:
    add_groups_and_transactions(locked_store)
    console = log_in(read=("*",), admin=("orders",))
    expect_offered(console, "", "#transactions tr", ["New topic…", "Abort…"])
    console.confirm("Abort transaction own", "Abort")
    assert [transaction["id"] for transaction in locked_store.stats()["transactions"]] == ["both"]
    expect_offered(console, "group/both", "h3", [])
    expect_offered(console, "group/own", "h3", ["Reset…", "Delete…"])
    expect_offered(console, "topic/refunds/consumers", "h3", [])


def test_group_with_a_hidden_topic_is_offered_no_change(log_in: LogIn, locked_store: jjq.Store) -> None:
    add_groups_and_transactions(locked_store)
    console = log_in(admin=("orders",))
    expect_offered(console, "group/own", "h3", ["Reset…", "Delete…"])
    console.open("group/both")
    console.see("h2", "both")
    expect_offered(console, "group/both", "h3", [])


def test_requeued_dead_letter_stays_marked(console: Console, store: jjq.Store) -> None:
    store.create_topic("mail").push_many(list("abcdef"))
    with store.channel("mail", "sender", create=True) as channel:
        channel.reject_many(channel.receive(6), "bounced")
    states = ["Requeue", "Requeue", "Requeued", "Requeue", "Requeue", "Requeue"]
    console.open("topic/mail.sender.dead")
    console.press("Requeue the dead letter at offset 3")
    console.expect(DEAD_LETTER_STATES, states)
    console.browser.open("about:blank")
    console.open("topic/mail.sender.dead")
    console.expect(DEAD_LETTER_STATES, states)

    console.open("topic/mail/consumers")
    console.press("Requeue dead letters")
    expect_offered(console, "topic/mail/consumers", "h3", ["Pause", "Empty…", "Delete…"])
    console.open("topic/mail.sender.dead")
    console.expect(DEAD_LETTER_STATES, ["Requeued"] * 6)


def test_requeue_is_not_offered_for_a_copy_a_lost_record_or_a_deleted_channel(
    console: Console, store: jjq.Store
) -> None:
    dead_letters = store.topic("orders.workers.dead")
    (dead_letter,) = dead_letters.records(dead_letters.plan(0, 0, 1))
    store.create_topic("copy").push(dead_letter.value, headers=dict(dead_letter.headers))
    console.open("topic/copy")
    console.expect(DEAD_LETTER_STATES, [""])

    store.topic("orders").empty()
    console.open("topic/orders.workers.dead")
    console.expect(DEAD_LETTER_STATES, ["Its record has left orders"])

    store.delete_channel("orders", "workers")
    console.press("Show")
    console.expect(DEAD_LETTER_STATES, [""])


def test_requeue_is_not_offered_without_permission_on_the_channel(log_in: LogIn) -> None:
    console = log_in(read=("*.dead",))
    console.open("topic/orders.workers.dead")
    console.expect(DEAD_LETTER_STATES, [""])


def test_oldest_of_a_group_agrees_with_the_flow(console: Console, store: jjq.Store) -> None:
    store.delete_topic("orders")
    with backdated(600):
        store.create_topic("mail").push("a")
    store.reset_group("g", "earliest", topic="mail", create=True)
    console.open()
    console.see("#flow .problem", "10 h")
    console.expect_column("Oldest", ["10 h"], "#consumers")


def test_channel_of_a_paused_topic_is_not_shown_as_active(console: Console, store: jjq.Store) -> None:
    state = "#panel section:has(h3) .figures div:last-child dd"
    console.open("topic/orders/consumers")
    console.expect(state, ["active"])
    store.topic("orders").pause()
    console.expect(state, ["topic paused"])
