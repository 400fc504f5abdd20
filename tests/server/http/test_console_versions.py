"""A table's versions and earlier rows in the web console, in Chromium."""

import os
from datetime import UTC, date, datetime
from urllib.parse import quote

import pytest

import jjq
from tests.compat.harness import run_cli
from tests.readers.model import moment
from tests.support.cluster import wait_until
from tests.support.console import Console
from tests.support.console_fixtures import browser, chromium, console, store  # noqa: F401

# ruff: noqa: F811
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_a_version_opens_its_rows_and_shows_the_command_that_restores_it(console: Console, store: jjq.Store) -> None:
    store.create_topic("t", schema={"id": int}).push_many([{"id": 1}, {"id": 2}])
    before = moment().isoformat()
    store.delete_rows("t", "id = 1")
    store.swap_topic(store.draft_topic("t", schema={"name": str})).push_many([{"name": "a"}] * 3)
    console.open("topic/t/versions")
    console.expect_column("Operation", ["replace", "delete", "push", "create"])
    console.see("#newer-records", "3 records")
    console.press("Restore version 2")
    console.see("#restore-command", "--version 2")
    [command] = console.texts("#restore-command")
    console.confirm("Close")
    console.press("Rows of version 2")
    console.expect_column("id", ["2"])
    console.type("version", "Backspace")
    console.type("end", before, "Enter")
    console.expect_column("id", ["1", "2"])
    console.type("end", "Backspace", "Enter")
    console.expect_column("name", ["a"] * 3)
    assert store.topic("t").versions(1, up_to=9)[0].operation == "replace"
    assert run_cli([*command.split()[1:], "--yes", "--store", str(store.path)]).code == 0
    assert store.topic("t").read().read_all().to_pylist() == [{"id": 2}]


def test_storage_includes_replaced_topics(console: Console, store: jjq.Store) -> None:
    store.create_topic("t").push_many([os.urandom(1024) for _ in range(50)])
    store.delete_rows("t", "_offset > 0")
    stats = store.stats()
    replaced, current = stats["hidden"][0]["local_bytes"], stats["cold"]["local_bytes"]
    assert replaced > 50 * 1024 > current
    console.open()
    console.see("#totals div", f"Local storage{(replaced + current) / 1024:.1f} KiB")


@pytest.mark.exhaustive
def test_commands_work_for_a_topic_whose_name_looks_like_an_option(console: Console, store: jjq.Store) -> None:
    store.create_topic("-t", schema={"id": int}).push({"id": 1})
    console.open("topic/-t/versions")
    console.see("#newer-records", "1 record")

    def run(command: str) -> int:
        words = command.split()
        return run_cli([*words[1:3], "--store", str(store.path), *words[3:]]).code

    assert run(console.texts("#newer-records")[0].rpartition(": ")[2]) == 0
    store.topic("-t").push({"id": 2})
    console.press("Refresh", "Restore version 1")
    console.see("#restore-command", "--version 1")
    assert run(console.texts("#restore-command")[0].replace("restore", "restore --yes")) == 0
    assert store.topic("-t").read().read_all().to_pylist() == [{"id": 1}]


@pytest.mark.exhaustive
def test_an_earlier_version_downloads_the_value_that_it_shows(console: Console, store: jjq.Store, tmp_path) -> None:
    topic, value, saved = store.create_topic("t"), "\ufeffé\r\n".encode(), tmp_path / "saved" / "t-0-0.bin"
    topic.push_many([value, b"other"], keys=["a", "b"])
    version = topic.versions()[0].version
    store.delete_rows("t", "_key = 'a'")
    console.browser.devtools("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(saved.parent))
    console.open(f"topic/t/table?version={version}")
    console.press("Partition 0, offset 0", "Download value")
    wait_until(lambda: saved.exists() and saved.stat().st_size)
    assert saved.read_bytes() == value


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_keyed", [True, False])
def test_deleted_row_is_found_by_key_in_the_version_and_at_the_time_before(
    console: Console, store: jjq.Store, is_keyed: bool
) -> None:
    names = ["Ann", "Bob", "Cy"]
    if is_keyed:
        topic = store.create_topic("t", schema={"id": str, "Value": str}, key="id", partitions=2)
        topic.push_many([{"id": name[0], "Value": name} for name in names])
    else:
        topic = store.create_topic("t", cleanup_policy="compact", partitions=2)
        topic.push_many(names, keys=[name[0] for name in names])
    before = moment().isoformat()
    console.open("topic/t/table")
    console.confirm('Delete key "B"', "Delete")
    console.expect("#table-note", ["2 keys"])
    console.press("Versions")
    console.expect_column("Rows added", ["3", "0"])
    console.press("Rows of version 1")
    console.see("#table-note", "3 keys")
    console.type("key", "B", "Enter")
    console.expect_column("Value", ["Bob"])
    console.type("version", "Backspace", "Enter")
    console.expect("#table-note", ["0 keys"])
    console.type("end", before, "Enter")
    console.expect_column("Value", ["Bob"])


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("row", "key_text"),
    [
        ({"day": date(2026, 2, 3)}, "2026-02-03"),
        ({"at": datetime(2026, 2, 3, 4, 5, tzinfo=UTC)}, "2026-02-03T04:05:00Z"),
        ({"id": b"\0\0\0\x2a"}, "hex 0000002a"),
        ({"id": b"\xff\x10"}, "hex ff10"),
        ({"id": b"hex 2a"}, "hex 2a"),
        ({"tenant": "acme", "id": 5}, '["acme",5]'),
    ],
)
def test_displayed_key_can_be_looked_up(console: Console, store: jjq.Store, row: dict, key_text: str) -> None:
    store.create_topic("t", schema={name: type(value) for name, value in row.items()}, key=list(row)).push(row)
    console.open("topic/t/table")
    console.expect_column("Key", [key_text])
    for text in (key_text, key_text.removesuffix(":00Z")):
        console.open("topic/t/schema")
        console.open(f"topic/t/table?key={quote(text)}")
        console.expect("#table-note", ["1 key"])


def test_version_before_a_pushed_delete_has_the_row(console: Console, store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"id": int}, key="id")
    topic.push({"id": 1})
    console.open("topic/t")
    console.press("Push…")
    console.type("value", '{"id": 1, "_deleted": true}')
    console.confirm("Push")
    tables = [topic.table(version=entry.version).to_pylist() for entry in topic.versions()]
    assert [{"id": 1}] in tables
    assert topic.table().num_rows == 0


def test_now_is_the_current_table(console: Console, store: jjq.Store) -> None:
    store.create_topic("t", schema={"id": int}, key="id").push({"id": 1})
    console.open("topic/t/table?end=Now")
    console.confirm('Delete key "1"', "Delete")
    console.expect("#table-note", ["0 keys"])


def test_time_of_day_is_not_taken_for_an_offset(console: Console, store: jjq.Store) -> None:
    store.create_topic("t", schema={"id": int}, key="id").push_many([{"id": number} for number in range(40)])
    console.open("topic/t/table")
    console.expect("#table-note", ["40 keys"])
    console.type("end", "00:30", "Enter")
    console.see("#table-note .attention", "00:30")
    console.expect_column("id", [])


def test_filter_reads_a_time_without_a_zone_as_utc(console: Console, store: jjq.Store) -> None:
    rows = [{"id": hour, "at": datetime(2026, 3, 1, hour, tzinfo=UTC)} for hour in (9, 10, 11)]
    store.create_topic("t", schema={"id": int, "at": datetime}).push_many(rows)
    console.open("topic/t/table")
    console.type("where", "at >= '2026-03-01 10:00'", "Enter")
    console.expect_column("id", ["10", "11"])
