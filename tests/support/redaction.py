"""Topics to redact, and a search for the bytes that must be gone."""

from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.engine import redaction_state

RECORD = ("_partition", "_offset", "_timestamp", "_key", "_headers")


@pytest.fixture(autouse=True)
def short_recheck(monkeypatch):
    monkeypatch.setattr(redaction_state, "RECHECK_S", 0.02)


def email(user: int) -> str:
    return f"user-{user}@example.org"


def people(users) -> pa.Table:
    return pa.table({"user": list(users), "email": list(map(email, users))})


def add_sealed(store: jjq.Store, rows: pa.Table, **options) -> None:
    with store.stage() as stage:
        stage.write("visits", rows, **options)
        store.commit(stage.finish())


def visits(store: jjq.Store, **settings) -> jjq.Topic:
    """Users 0 to 299 in three sealed segments that are too large to merge, and 300 and 117 in the active one."""
    settings = {"compression": None, "segment_bytes": 8192, "sync": "none", **settings}
    topic = store.create_topic("visits", schema=people([0]).schema, **settings)
    for start in (0, 100, 200):
        add_sealed(store, people(range(start, start + 100)), key="email")
    for row in people([300, 117]).to_pylist():
        topic.push(row, key=row["email"], headers={"from": row["email"]})
    return topic


def records(store: jjq.Store, name: str = "visits") -> list[dict]:
    return store.topic(name).read(metadata=RECORD).read_all().to_pylist()


def without(rows: list[dict], users, columns=("user", "email", "_key", "_headers")) -> list[dict]:
    return [row | dict.fromkeys(columns) if row["user"] in users else row for row in rows]


def files_with(text: str, *roots: Path) -> list[Path]:
    """Close the store first: reading its catalog's files would release SQLite's locks."""
    paths = (path for root in roots for path in root.rglob("*") if path.is_file())
    return [path for path in paths if text.encode() in path.read_bytes()]


def reject_all(store: jjq.Store, topic: str, channel: str = "work", **settings) -> str:
    """Turns a topic's unread records into dead letters, whose reasons quote them. Returns the dead-letter topic."""
    with store.channel(topic, channel, create=True, max_attempts=1, **settings) as consumer:
        while messages := consumer.receive(100):
            for message in messages:
                message.requeue(reason=f"cannot handle {message.record.value}")
        return consumer.dead_letter


def emails(store: jjq.Store, name: str = "visits", **options) -> list[str | None]:
    return store.topic(name).read(**options).read_all()["email"].to_pylist()


def add_copies(store: jjq.Store) -> None:
    """Gives the topic from `visits` copies of user 117 in dead letters and in replaced topics that share its files."""
    letters = reject_all(store, "visits", start={0: 300})
    reject_all(store, letters)
    for user in (0, 1):
        store.delete_rows("visits", f"user = {user}")
    store.delete_rows(letters, "user = 300")
