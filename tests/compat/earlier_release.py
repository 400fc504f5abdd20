"""Programs of an earlier release that use a store beside this one, and reads that must not raise a store's format."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import jjq
from jjq.base.urls import is_database_url
from tests.compat.harness import LATEST, Release, run_cli

FILL = """
import sys, jjq
with jjq.open(sys.argv[1], maintenance=False, data=(sys.argv[2:] or [None])[0]) as store:
    store.create_topic("log").push_many([b"a", b"b"])
    store.create_topic("expiring", retention="1 ms").push(b"expired")
    store.create_topic("users", schema={"id": int}, key="id").push_many([{"id": 1}, {"id": 2}])
    store.create_subscriber("log", "reader", start="earliest").close()
    store.channel("log", "workers", create=True).close()
"""
# Opens the store, and then runs one statement for each line of its input.
_SESSION = """
import sys, jjq
store = jjq.open(sys.argv[1], maintenance=False)
print("open", flush=True)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except jjq.JjqError as error:
        print(error.code, flush=True)
"""


@contextlib.contextmanager
def open_in(release: Release, location: Path | str) -> Iterator[tuple[int, Callable[[str], str]]]:
    """Keeps a store open in a release. Yields the process ID, and a function that evaluates an expression there."""
    command = [sys.executable, "-c", _SESSION, str(location)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=release.environment(), **pipes) as process:

        def evaluate(expression: str) -> str:
            print(expression, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        assert process.stdout.readline() == "open\n"
        yield process.pid, evaluate


@contextlib.contextmanager
def with_earlier_format(location: Path | str) -> Iterator[None]:
    """Lets an earlier release open a store that a test has filled, to add a state that only that release writes."""
    old_format = _set_format(location, 1)
    try:
        yield
    finally:
        _set_format(location, old_format)


def _set_format(location: Path | str, number: int) -> int:
    """Returns the former format."""
    if is_database_url(location):
        import psycopg

        with psycopg.connect(location) as connection:
            (old_format,) = connection.execute("SELECT format FROM jjq.store").fetchone()
            connection.execute("UPDATE jjq.store SET format = %s", [number])
        return old_format
    path = Path(location, "jjq.json")
    identity = json.loads(path.read_text())
    identity.pop("crc32c", None)
    path.write_text(json.dumps(identity | {"format": number}))
    return identity["format"]


def refusal_of(release: Release, *calls: str) -> list[str]:
    """Makes some calls in a release, and returns the code of each one's error."""
    program = (
        "import sys, jjq; from importlib import import_module\nfor call in sys.argv[1:]:\n"
        "    try: eval(call); print('accepted')\n    except jjq.JjqError as error: print(error.code)"
    )
    return release.python("-c", program, *calls).split()


def read_everything(store: jjq.Store) -> None:
    """Reads a store that `FILL` wrote. Some of these reads record a version."""
    log = store.topic("log")
    assert log.read().read_all()["value"].to_pylist() == [b"a", b"b"]
    assert store.topic("expiring").read().read_all()["value"].to_pylist() == [b"expired"]
    users = store.topic("users")
    assert sorted(users.table()["id"].to_pylist()) == [1, 2]
    assert users.table(end=datetime.now(UTC)).num_rows == 2
    assert users.get(1)["id"] == 1
    assert users.versions()[0].operation == "push"
    assert users.change_feed(start="earliest").read_all().num_rows == 2
    assert store.sql("SELECT count(*) FROM users").fetchall() == [(2,)]
    with store.subscriber("reader") as subscriber:
        assert [record.value for record in subscriber.poll(10)] == [b"a", b"b"]
    assert [len(listing()) for listing in (store.topics, store.subscribers, store.channels)] == [3, 1, 1]
    assert store.stats()["topics"]
    assert store.verify().problems == []


def run_reading_commands(location: Path | str, directory: Path) -> None:
    commands = (["topic", "list"], ["stats"], ["status"], ["verify"], ["export", "log", str(directory / "log.parquet")])
    for command in commands:
        result = run_cli([*command, "--store", str(location)])
        assert result.code == 0, (command, result)


def assert_release_continues(location: Path | str, release: Release = LATEST) -> None:
    """Checks that a release can still read, write and maintain a store that `FILL` wrote."""
    with open_in(release, location) as (_, evaluate):
        assert evaluate("store.topic('log').push(b'c').offset") == "2"
        assert evaluate("store.topic('users').versions()[0].operation") == "push"
        assert evaluate("store.maintain().errors + store.verify().problems") == "[]"
