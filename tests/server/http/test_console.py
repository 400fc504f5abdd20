"""The web console in Chromium. All input comes from the keyboard."""

import ast
import contextlib
import io
import json
import os
import time
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.base.clock import format_iso, now_us
from jjq.server.auth.tokens import TokenFile
from jjq.server.operations.internals import report_small_batches
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings, tokens_in
from tests.support import cold
from tests.support.browser import Browser
from tests.support.console import Console
from tests.support.console_fixtures import MARKUP, NEW_YEAR_US, browser, chromium, console, fill, orders, store
from tests.support.http import HttpServerFactory, RunningServer
from tests.support.kafka import consume, kafka_serving
from tests.support.kafka_transactions import Transactor
from tests.support.ports import free_port
from tests.support.shared import LARGE, Shared
from tests.support.stores import without_active_file

__all__ = ["browser", "chromium", "console", "store"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.exhaustive
def test_overview_updates_and_keeps_the_focus(console: Console, store: jjq.Store) -> None:
    console.open()
    console.expect("#lag .legend", ["Subscribers 110", "Channels 59", "Groups 0", "Pipes 0", "Jobs 0"])
    console.expect_column("Lag", ["59", "110"])  # the channel has a problem, so it comes first
    console.expect_column("Addresses", [console.url])
    console.type("Sort topics", "Most")
    console.type("orders.workers.dead")
    store.topic("orders.workers.dead").push_table(
        pa.table({"value": [b"x"] * 999}), writer_id="job", batch_id=2**53 + 1
    )
    console.expect_column("Records", ["1,000", "120"], "#topics")
    assert console.texts(":focus") == ["orders.workers.dead"]
    console.expect_column("Last batch", [str(2**53 + 1)])
    console.browser.until("return document.querySelector('#throughput .line').getBBox().height > 40")
    console.type("Filter topics", "DEAD")
    console.expect("#topics a", ["orders.workers.dead"])


@pytest.mark.exhaustive
def test_overview_shows_the_kafka_address_and_group_members(tmp_path: Path, browser: Browser) -> None:
    with kafka_serving(tmp_path / "kafka", http=True, http_port=0) as broker:
        broker.store.create_topic("t").push(b"a")
        consumer = broker.consumer("g", {"group.protocol": "consumer"})
        consumer.subscribe(["t"])
        consume(consumer, 1)
        console = Console(browser, broker.http)
        console.open()
        console.see("#brokers td", f"kafka://{broker.address}")
        console.expect_column("Clients", ["1"])
        browser.open(f"{broker.http}/#/group/g")
        console.see(".card", "consumer")
        browser.open("about:blank")  # before the broker stops


def test_open_transaction_is_listed_and_aborted(console: Console, store: jjq.Store) -> None:
    with kafka_serving(store.location) as broker:
        Transactor.started(broker.wire(), MARKUP).write("orders", [b"a", b"b"])
    console.open()
    for title, text in {"Transactional ID": MARKUP, "Held records": "2", "Topics": "orders", "State": "open"}.items():
        console.expect_column(title, [text], "#transactions")
    console.press(f"Abort transaction {MARKUP}")
    console.confirm("Abort")
    console.expect("#transactions td", [])
    assert (store.stats()["transactions"], store.topic("orders").describe()["records"]) == ([], 120)


def test_cold_storage_and_backlog(front: RunningServer, browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "cold").mkdir()
    front.store.set_cold_store((tmp_path / "cold").as_uri())
    topic = cold.history(front.store, segments=2)
    cold.maintain(front.store)
    cold.add_segments(front.store, topic, 1)
    sizes = front.store.stats()["cold"]
    console = Console(browser, front.url)
    console.open()
    for label, key in {"Local storage": "local", "Cold storage": "cold", "Upload backlog": "backlog"}.items():
        console.see("#totals div", f"{label}{sizes[f'{key}_bytes'] / 1024:.1f} KiB")
    console.press("t")
    console.expect_column("Offset", [str(offset) for offset in reversed(range(30))])
    console.press("Segments")
    console.expect_column("Storage", ["local", "local", "cold", "cold"])
    console.press("Versions")
    console.expect_column("Operation", ["create"])


def test_paging_jumping_and_searching(console: Console) -> None:
    console.open("topic/orders")
    console.expect_column("Value", orders(119, 69, -1))
    console.press("Load more")
    console.expect_column("Value", orders(119, 19, -1))
    console.type("contains", "Order 42", "Enter")
    console.expect_column("Value", ["order 42"])
    link = console.browser.run("return location.href")
    with console.browser.new_tab():
        console.browser.open(link)
        console.expect_column("Value", ["order 42"])
    console.type("contains", "Backspace")
    console.type("start", "2026-01-01 00:01:55", "Enter")
    console.expect_column("Value", orders(115, 120))
    console.type("start", "nonsense", "Enter")
    console.see("#records-note .attention", "nonsense")
    console.type("start", "58", "Tab", "1")
    console.expect_column("Value", ["order 117", "order 119"])


def test_tab_order_reaches_records_and_dialogs_return_the_focus(console: Console, store: jjq.Store) -> None:
    store.create_topic("notes")
    console.open("topic/notes")
    console.see("#records-note", "0 records")
    keys = console.browser.keys
    keys("Tab", "Enter", *["Tab"] * 15)  # the skip link, one alert, eight tabs and the form
    assert console.texts(":focus") == ["Push…"]
    keys("Enter", "007", "Tab", "k", "Enter")
    console.expect_column("Value", ["007"])
    console.expect_column("Key", ["k"])
    keys("Tab", "Tab", "Tab", "Enter")  # the download, the table and the first offset
    assert json.loads(console.texts("dialog pre")[0])["value"] == "007"
    keys("Escape")
    console.expect(":focus", ["0"])


@pytest.mark.exhaustive
def test_live_tail_keeps_the_newest_records_of_its_partition(console: Console, store: jjq.Store) -> None:
    topic = store.create_topic("busy", partitions=2)
    console.open("topic/busy")
    console.type("partition", "1")
    console.type("live", "Space")
    console.see("#records-note", "Following")
    topic.push_many(orders(2000), partition=1)
    topic.push("elsewhere", partition=0)
    console.expect_column("Value", orders(1999, 1499, -1))
    console.type("start", "1999", "Enter")
    console.type("partition", "A")
    console.expect_column("Value", ["order 1999"])  # partition 0 is shorter than this offset


def test_record_contents_stay_text(console: Console, store: jjq.Store) -> None:
    columns = {MARKUP: pa.string(), "2020": pa.binary(), "__proto__": pa.list_(pa.string()), "constructor": pa.string()}
    row = dict(zip(columns, [MARKUP, b"\xff", [MARKUP], "a\0\u202eb"], strict=True))
    store.create_topic("text", schema=pa.schema(columns)).push(row, key=MARKUP, headers={MARKUP: MARKUP})
    console.open("topic/text")
    cells = [MARKUP, "base64 /w==", f'["{MARKUP}"]', r"a\u0000\u202eb", MARKUP, f"{MARKUP}: {MARKUP}"]
    console.expect("#records .preview", cells)
    console.press("Partition 0, offset 0")
    assert json.loads(console.texts("dialog pre")[0])["value"] == row | {"2020": {"base64": "/w=="}}
    assert console.texts("body img, body script") == []
    console.press("Close", "Schema")
    console.expect_column("Column", list(columns))


def test_long_numbers_are_pushed_and_shown_exactly(console: Console, store: jjq.Store) -> None:
    columns = {"id": pa.int64(), "ids": pa.list_(pa.int64()), "note": pa.string(), "price": pa.decimal128(30, 0)}
    topic = store.create_topic("ids", schema=pa.schema(columns))
    row = {"id": 2**53 + 1, "ids": [-(2**63)], "note": f'"{2**63}\\', "price": 10**21 + 1}
    cells = [str(value) for value in row.values()]
    console.open("topic/ids")
    console.type("live", "Space")
    console.see("#records-note", "Following")
    console.press("Push…", "Push")
    console.see("dialog .attention", "JSON")
    console.type("value")
    console.browser.devtools("Input.insertText", text=json.dumps(row))
    console.confirm("Push")
    console.expect("#records .value", cells)
    assert topic.read().read_all().to_pylist() == [row | {"price": Decimal(row["price"])}]
    console.press("Show")
    console.expect("#records .value", cells)


@pytest.mark.exhaustive
def test_a_large_record_is_shortened(console: Console, store: jjq.Store) -> None:
    value = str(2**63) + '"' * 6_000_000
    store.create_topic("large").push(value)
    console.open("topic/large")
    console.expect_column("Value", [value[:300] + "…"])


def test_dead_letters_begin_with_their_reasons_and_are_requeued_singly(console: Console, store: jjq.Store) -> None:
    store.create_topic("mail").push_many(["a", "b"])
    with store.channel("mail", "sender", create=True) as channel:
        channel.reject_many(channel.receive(), "bounced")
        channel.reject_many(channel.receive(), MARKUP)
        console.open("topic/mail.sender.dead/records")
        console.expect("#records td:first-child .preview", [MARKUP, "bounced"])
        console.press("Requeue the dead letter at offset 1")
        assert [delivery.record.value for delivery in channel.receive(2, timeout=60)] == [b"b"]


def test_alert_names_the_topic_with_small_batches(console: Console, store: jjq.Store) -> None:
    console.open("topic/orders/consumers")
    report_small_batches(store, {"orders": 900})
    console.see("#alerts", "linger.ms in the Kafka producers of these topics (1): orders")


def test_alert_names_a_missing_consumer(console: Console, store: jjq.Store) -> None:
    store.alter_topic("orders", retention_waits=["biling"])
    console.open("topic/orders/consumers")
    console.see("#alerts", "(1): orders/biling")


def test_channel_controls_and_alerts(console: Console, store: jjq.Store) -> None:
    with store.channel("orders", "workers") as channel:
        channel.receive(4)
        console.open("topic/orders/consumers")
        console.expect_column("Lag", ["55", "0"], "[aria-label='Lag of workers']")
        console.expect_column("Process", [str(os.getpid())])
        console.see("#alerts", "Readers that wrote dead letters in the last hour (1): orders/workers")
        console.press("Pause", "Requeue dead letters")
        console.expect("#alerts li", ["Paused (1): orders/workers"])
        assert (channel.paused, channel.counts().depth) == (True, 56)
        console.press("Unpause")
        console.expect(":focus", ["Pause"])
        console.confirm("Empty channel workers", "Empty")
        assert (channel.paused, channel.counts().depth) == (False, 0)
    console.confirm("Delete channel workers", "Delete")
    assert store.channels() == []
    with without_active_file(store.path, store.topic("orders").id):
        console.see("#alerts", "jjq repair (1): orders")


def test_every_page_fits_400_pixels_and_loads_only_from_the_broker(console: Console, store: jjq.Store) -> None:
    name, browser = "w" * 100, console.browser
    store.create_topic(name, schema=pa.schema({name: pa.string()})).push({name: name * 50}, key=name)
    store.create_subscriber(name, name)
    store.channel(name, name, create=True).pause()
    tabs = {
        "records": "#records tr",
        "consumers": "h3",
        "schema": "#snippet",
        "segments": "#segments tr",
        "settings": "legend",
    }
    pages = {"#/": "#brokers tr", **{f"#/topic/{name}/{tab}": ready for tab, ready in tabs.items()}, "docs": "summary"}
    browser.resize(400, 800)
    for page, ready in pages.items():
        browser.open(f"{console.url}/{page}")
        console.see(ready, "")
        assert browser.run("return document.documentElement.scrollWidth") <= 400, page
        origins = browser.run(
            "return performance.getEntriesByType('resource').map((each) => new URL(each.name).origin)"
        )
        assert set(origins) == {console.url}


def test_login_limited_token_and_logout(serve: HttpServerFactory, browser: Browser, tmp_path: Path) -> None:
    jjq.open(tmp_path / "locked").close()
    secret = TokenFile(tokens_in(tmp_path / "locked")).create("operator", admin=("team.*",))[0]
    server = serve("locked")
    server.store.create_topic("team.orders")
    server.store.create_topic("private")
    console = Console(browser, server.url)
    console.open()
    console.type("token", "wrong", "Enter")
    console.see(".error #message", "token")
    browser.keys(secret, "Enter")
    console.expect("#topics a", ["team.orders"])
    assert browser.run("return document.cookie") == ""
    console.type("New topic…", "Enter", "team.new", "Enter")
    console.expect("#topic-title", ["team.new"])
    console.press("Log out")
    console.see("#login", "Token")


@pytest.mark.exhaustive
def test_seven_tabs_follow_a_topic(console: Console, store: jjq.Store) -> None:
    topic = store.create_topic("news")
    with contextlib.ExitStack() as tabs:
        for _ in range(7):  # a browser opens six connections to a server
            tabs.enter_context(console.browser.new_tab())
            console.open("topic/news")
            console.type("live", "Space")
            console.see("#records-note", "Following")
        topic.push("for all")
        console.expect_column("Value", ["for all"])


@pytest.mark.exhaustive
def test_the_status_reports_a_broker_that_does_not_answer(console: Console) -> None:
    console.open()
    console.see("#status", "Live")
    console.browser.devtools("Fetch.enable", patterns=[{"urlPattern": "*/api/stats*"}])  # holds these requests
    try:
        console.see("#status", "Waiting")
    finally:
        console.browser.devtools("Fetch.disable")
    console.see("#status", "Live")


@pytest.mark.exhaustive
def test_json_values_are_shown_as_a_tree(console: Console, store: jjq.Store) -> None:
    text = f'{{"2": 1.10, "1": {json.dumps(MARKUP)}, "1": [], "": {{"b": [{10**20 + 1}, {{"deep": null}}]}}}}'
    store.create_topic("json").push_many([text, "{not JSON}", json.dumps(list(range(150)))])
    console.open("topic/json")
    console.press("Partition 0, offset 0")
    leaves = ["2: 1.10", f'1: "{MARKUP}"', "1: []", f"0: {10**20 + 1}"]
    console.expect(".tree .leaf", leaves)
    console.browser.run("document.querySelector('.tree details:not([open]) > summary').focus()")
    console.browser.keys("Enter")
    console.expect(".tree .leaf", [*leaves, "deep: null"])
    assert console.texts("body img, body script") == []
    console.confirm("Close")
    console.press("Partition 0, offset 1")
    assert (console.texts(".tree"), json.loads(console.texts("dialog pre")[0])["value"]) == ([], "{not JSON}")
    console.confirm("Close")
    console.press("Partition 0, offset 2", "Show more (50 left)")
    console.expect(".tree .literal", [str(number) for number in range(150)])


def test_records_values_and_objects_are_downloaded(console: Console, store: jjq.Store, tmp_path: Path) -> None:
    def saved(name: str) -> bytes:
        until = time.monotonic() + 60
        while not ((path := tmp_path / "saved" / name).exists() and path.stat().st_size):
            assert time.monotonic() < until, name
            time.sleep(0.05)
        return path.read_bytes()

    topic = store.create_topic("files")
    topic.push(b"\xff\0")
    topic.push_file(io.BytesIO(b"content"), "report.txt")
    console.browser.devtools("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path / "saved"))
    console.open("topic/files")
    console.press("Partition 0, offset 0", "Download value", "Download JSON")
    assert saved("files-0-0.bin") == b"\xff\0"
    assert json.loads(saved("files-0-0.json"))["value"] == {"base64": "/wA="}
    console.confirm("Close")
    console.press("Partition 0, offset 1", "Download object")
    assert saved("report.txt") == b"content"
    console.confirm("Close")
    console.press("Download shown records")
    assert [json.loads(line)["offset"] for line in saved("files.jsonl").splitlines()] == [1, 0]


def test_a_push_with_headers(console: Console, store: jjq.Store) -> None:
    topic = store.create_topic("notes")
    console.open("topic/notes")
    console.press("Push…")
    for value in ("1", "é"):
        console.type("Add header", "Enter", "__proto__", "Tab", value)
    console.press("Add header", "Push")
    console.see("dialog .attention", "__proto__")
    console.type("header-name-2", "trace")
    console.confirm("Push")
    (record,) = topic.records(topic.plan(0, 0, 1))
    assert list(record.headers) == [("__proto__", b"1"), ("trace", "é".encode())]


@pytest.mark.exhaustive
def test_a_long_topic_list_says_that_it_continues(console: Console, store: jjq.Store) -> None:
    for number in range(10):
        store.create_topic(f"t{number}")
    console.open()
    console.expect(".more:not([hidden]) p", ["Showing 10 of 12"])
    console.press("Show more topics")
    console.expect("#topics a", sorted(each.name for each in store.topics()))
    assert console.texts(".more:not([hidden])") == []
    days = f"{round((time.time() - NEW_YEAR_US / 1e6) / 86400)} d"
    console.expect_column("Oldest", [days, days])


def test_another_origin_follows_a_stream_with_a_ticket(
    front: RunningServer, serve: HttpServerFactory, browser: Browser, tmp_path: Path
) -> None:
    jjq.open(tmp_path / "locked").close()
    secret = TokenFile(tokens_in(tmp_path / "locked")).create("site", read=("news",))[0]
    server = serve("locked", origins=(front.url,))
    topic = server.store.create_topic("news")
    bearer = {"authorization": f"Bearer {secret}"}
    url = server.json("POST", "/api/tickets", json={"url": "/api/topics/news/stream"}, headers=bearer)["url"]
    browser.devtools("Page.setBypassCSP", enabled=True)  # the first broker stands in for any other site
    try:
        browser.open(f"{front.url}/docs")
        browser.run(
            "window.got = []; window.source = new EventSource(arguments[0]);"
            "source.onmessage = (event) => got.push(JSON.parse(event.data).value)",
            server.url + url,
        )
        browser.until("return source.readyState === EventSource.OPEN")
        topic.push("hello")
        assert browser.until("return got.length && got") == ["hello"]
    finally:
        browser.devtools("Page.setBypassCSP", enabled=False)


@pytest.mark.exhaustive
def test_shared_store(shared: Shared, browser: Browser) -> None:
    store = fill(shared.open())
    store.create_topic("large").push(LARGE)
    broker = Broker(ServerSettings(store=shared.url, http_port=0, flight_port=free_port()))
    console = Console(browser, broker.start().http)
    try:
        console.open()
        console.see("#brokers td", store.brokers()[0].flight)
        console.see("#totals div", f"In object storage{store.stats()['cold']['cold_bytes'] / 1024:.1f} KiB")
        console.press("orders")
        console.type("live", "Space")
        console.see("#records-note", "Following")
        store.topic("orders").push("order 120", timestamp=NEW_YEAR_US)
        console.expect_column("Value", orders(120, 69, -1))
        console.confirm("Consumers", "Empty subscriber billing", "Empty")
        console.expect_column("Lag", ["0", "0"], "[aria-label='Lag of billing']")
        console.press("Segments")
        console.expect_column("Storage", ["PostgreSQL"] * 2)
        console.press("Settings")
        console.type("retention", "1 day", "Enter")
        console.confirm("Save")
        assert store.topic("orders").describe()["config"]["retention_us"] == 86_400 * 10**6
        browser.devtools("Browser.grantPermissions", permissions=["clipboardReadWrite", "clipboardSanitizedWrite"])
        console.press("Schema", "Copy")
        console.see("#message", "Copied")
        code = ast.unparse(ast.parse(browser.run("return navigator.clipboard.readText()")))
        assert f".option('broker', '{store.brokers()[0].flight}').option('topic', 'orders')" in code
    finally:
        broker.stop()


def test_event_source_receives_events(front: RunningServer, browser: Browser) -> None:
    first = front.event("order.created", b"one\ntwo")
    browser.open(front.url)
    browser.run(
        "window.got = []; new EventSource('/api/events?start=earliest')"
        ".addEventListener('order.created', (event) => got.push([event.lastEventId, event.data]))"
    )
    assert browser.until("return got.length === 1 && got") == [[first, "one\ntwo"]]
    last = front.event("order.created", b"three")
    assert browser.until("return got.length === 2 && got[1]") == [last, "three"]


@pytest.mark.exhaustive
def test_a_key_is_looked_up_and_deleted_with_its_sequence(console: Console, store: jjq.Store) -> None:
    console.open()
    console.type("New topic…", "Enter", "users")
    console.type("columns", "id: string", "Enter", "at: timestamp")
    console.type("key", "id")
    console.type("sequence_by", "at", "Enter")
    console.expect("#topic-title", ["users"])
    users = store.topic("users")
    users.push_many([{"id": name, "at": datetime(2026, 1, 1, 0, 0, 0, 999_999, UTC)} for name in ("a", MARKUP)])
    console.press("Table")
    console.expect("#table-note", ["2 keys"])
    console.type("key", "a", "Enter")
    console.expect_column("id", ["a"])
    console.confirm('Delete key "a"', "Delete")
    console.expect("#table-note", ["0 keys"])
    assert (users.config.sequence_by, users.table()["id"].to_pylist()) == ("at", [MARKUP])


def test_delete_goes_to_the_partition_of_its_row(console: Console, store: jjq.Store) -> None:
    users = store.create_topic("users", partitions=4, cleanup_policy="compact")
    users.push(b"Ann", key="a", partition=(users.choose(None, b"a")[0] + 1) % 4)
    console.open("topic/users/table")
    console.expect("#table-note", ["1 key"])
    console.confirm('Delete key "a"', "Delete")
    console.expect("#table-note", ["0 keys"])
    assert len(users.read(latest_by_key=True).read_all()) == 0


def test_keyed_topic_is_created_read_as_a_table_and_changed(console: Console, store: jjq.Store) -> None:
    console.open()
    console.type("New topic…", "Enter", "users")
    console.type("columns", "id: int64", "Enter", "2: string")
    console.type("key", "id", "Enter")
    console.expect("#topic-title", ["users"])
    users, large = store.topic("users"), 2**53 + 1
    assert (users.key, users.schema.names) == (("id",), ["id", "2", "_deleted"])
    while_empty = format_iso(now_us())
    users.push_many([{"id": large, "2": "old"}, {"id": large, "2": MARKUP}, *({"id": n} for n in range(60))])
    console.press("Table")
    console.expect("#table-note", ["50 keys shown"])
    console.press("Load more")
    console.expect("#table-note", ["61 keys"])
    console.expect_column("2", [MARKUP, *["null"] * 60])
    console.confirm(f'Delete key "{large}"', "Delete")
    console.expect_column("id", [str(n) for n in range(50)])
    assert users.read(start=-1).read_all().to_pylist() == [{"id": large, "2": None, "_deleted": True}]
    console.type("where", "id BETWEEN 57 AND 58", "Enter")
    console.expect_column("id", ["57", "58"])
    console.type("end", while_empty, "Enter")
    console.see("#table-note", "0 keys as of")
    console.press("Schema")
    console.expect_column("Nullable", ["no", "yes", "no"])


@pytest.mark.exhaustive
def test_delete_and_link_are_visible_in_a_wide_topic(console: Console, store: jjq.Store) -> None:
    names = [f"column_number_{number}" for number in range(20)]
    users = store.create_topic("users", schema={"id": int, **dict.fromkeys(names, str)}, key="id")
    users.push_many([{"id": 1, **dict.fromkeys(names, "some text")}, {"id": 2}])
    users.delete(1)
    store.create_topic("plain").push_many([None, None, "a"], keys=["k", None, "k"])
    console.browser.resize(1400, 900)
    console.open("topic/users")
    console.expect_column("Change", ["Delete", "Upsert", "Upsert"])
    console.expect_column("id", ["1", "2", "1"])
    console.expect_column(names[0], ["", "null", "some text"])
    cells = "[...document.querySelectorAll('#records button, #records .attention')]"
    assert console.browser.run(f"return {cells}.map((cell) => cell.getBoundingClientRect().right < 400)") == [True] * 4
    console.open("topic/plain")
    console.expect_column("Value", ["a", "null", "Delete null"])


@pytest.mark.exhaustive
def test_keyed_topics_are_marked_and_other_topics_are_filtered(console: Console, store: jjq.Store) -> None:
    store.create_topic("accounts", schema={"id": int}, key="id")
    store.create_topic("events", schema={"n": int}).push_many([{"n": n} for n in range(70)], keys=["a"] * 70)
    console.open()
    console.expect_column("Key", ["id", "–", "–", "–"], "#topics")
    console.press("events")
    console.press("Table")
    console.expect("#table-note", ["50 records shown"])
    console.type("where", "n >= 68", "Enter")
    console.expect_column("n", ["68", "69"])
    console.type("latest", " ")
    console.expect_column("n", ["69"])
