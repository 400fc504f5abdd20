"""Crafted metadata files and catalog rows are rejected without excessive time or memory."""

import json
import sqlite3
from pathlib import Path

import pytest

import jjq
from jjq.directory import topic_file
from jjq.errors import StoreFormat
from jjq.recovery import repair, verify
from tests.support.messages import mentioning
from tests.support.stores import assert_intact

DEEP = "[" * 100_000


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t").push(b"x")
    return tmp_path / "store"


def in_catalog(path: Path, statement: str, *values: object) -> None:
    with sqlite3.connect(path / "catalog.db") as connection:
        connection.execute(statement, values)
    connection.close()


@pytest.mark.parametrize(
    "text", [DEEP, '{"format": 1}', '{"format": 1, "id": 5}', '{"format": 1e400, "id": "a"}', "[]"]
)
def test_invalid_store_identity_is_refused_and_replaced(path: Path, text: str) -> None:
    (path / "jjq.json").write_text(text)
    with pytest.raises(StoreFormat, match=mentioning("jjq.json")):
        jjq.open(path)
    repair(path)
    with jjq.open(path, maintenance=False) as store:
        assert_intact(store)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("statement", "value"),
    [
        ("UPDATE topics SET config = ?", DEEP), ("UPDATE topics SET partitions = ?", 1_000_000_000),
        ("UPDATE topics SET partitions = ?", "many"), ("UPDATE topic_schemas SET schema = ?", "text"),
    ],
)  # fmt: skip
def test_invalid_topic_row_is_refused_and_rebuilt(path: Path, statement: str, value: object) -> None:
    in_catalog(path, statement, value)
    with jjq.open(path, maintenance=False) as store:
        assert [each.code for each in store.verify().problems] == ["catalog"]
        with pytest.raises(StoreFormat, match="jjq repair"):
            store.topic("t")
    assert repair(path).rebuilt is not None
    with jjq.open(path, maintenance=False) as store:
        assert store.topic("t").read().read_all()["value"].to_pylist() == [b"x"]
        assert_intact(store)


@pytest.mark.parametrize("changed", [{"partitions": 1_000_000_000}, {"name": "../t"}, {"name": "\x1b[2J"}, None])
def test_invalid_topic_file_is_treated_as_missing(path: Path, changed: dict[str, object] | None) -> None:
    (directory,) = (path / "topics").iterdir()
    body = json.loads((directory / "topic.json").read_text())
    del body["crc32c"]
    (directory / "topic.json").write_text(DEEP if changed is None else json.dumps(body | changed))
    assert topic_file.read(path, directory.name) is None
    for name in ("catalog.db", "catalog.db-wal", "catalog.db-shm"):
        (path / name).unlink(missing_ok=True)
    repair(path)
    with jjq.open(path, maintenance=False) as store:
        (topic,) = store.topics()
        assert topic.read().read_all()["value"].to_pylist() == [b"x"]
        assert_intact(store)


def test_catalog_of_a_newer_version_is_refused(path: Path) -> None:
    in_catalog(path, "PRAGMA user_version = 999")
    with jjq.open(path, read_only=True) as store:
        with pytest.raises(StoreFormat, match=mentioning(999)):
            store.topic("t")
        with pytest.raises(StoreFormat, match="upgrade"):
            verify(store)
