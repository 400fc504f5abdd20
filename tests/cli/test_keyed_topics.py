"""Keyed topics on the command line."""

import json

import pytest

pytestmark = pytest.mark.sampled(2, fast=1)
CREATE = ("topic", "create", "users", "--column", "id:int64", "--column", "name:string", "--partitions", "3")


def table(cli, *options):
    return sorted(cli.lines("export", "users", "--latest-by-key", *options), key=repr)


@pytest.mark.slow
def test_load_delete_and_export(cli):
    assert cli.json(*CREATE, "--key", "id")["config"]["key"] == ["id"]
    (cli.directory / "rows.csv").write_text("id,name\n1,a\n2,b\n3,c\n4,d\n1,e\n")
    (cli.directory / "gone.jsonl").write_text('{"id": 2}\n')
    (cli.directory / "changes.csv").write_text("id,name,_deleted\n3,,true\n4,f,\n")
    cli.run("push", "users", "rows.csv")
    cli.run("push", "users", "gone.jsonl", "--delete")
    cli.run("push", "users", "changes.csv", "--atomic")
    assert table(cli) == [{"id": 1, "name": "e"}, {"id": 4, "name": "f"}]
    printed = cli.lines("tail", "users", "--columns", "name", "--start", "earliest")
    deleted = {each["key"]: each["value"]["name"] for each in printed if each["value"]["_deleted"]}
    assert deleted == {"2": None, "3": ""}  # an empty CSV field of a text column is an empty string


@pytest.mark.slow
@pytest.mark.embedded
def test_an_exported_history_loads_with_its_deletes(cli):
    with cli.open() as store:
        source = store.create_topic("source", schema={"id": int, "name": str}, key="id")
        source.push_many([{"id": 1, "name": "a"}, {"id": 2, "name": "b"}, {"id": 1, "_deleted": True}])
    cli.run("export", "source", "history.parquet", "--changes")
    cli.run("topic", "create", "users", "--schema-from", "history.parquet", "--key", "id")
    cli.run("push", "users", "history.parquet")
    assert table(cli) == [{"id": 2, "name": "b"}]


@pytest.mark.core
@pytest.mark.embedded
def test_export_must_choose_rows_or_changes(cli):
    with cli.open() as store:
        users = store.create_topic("users", schema={"id": int}, key="id")
        users.push_many([{"id": 1}, {"id": 2}, {"id": 1, "_deleted": True}])
    cli.error("export", "users", "users.csv", code=2)
    cli.error("export", "users", "users.csv", "--changes", "--latest-by-key", code=2)
    assert not (cli.directory / "users.csv").exists()
    assert table(cli) == [{"id": 2}]
    for choice in (["--changes"], ["--start", "earliest"], ["--metadata", "offset"]):
        assert [row["_deleted"] for row in cli.lines("export", "users", *choice)] == [False, False, True]


@pytest.mark.slow
@pytest.mark.embedded
def test_a_file_without_a_header_never_fills_deleted_with_an_added_column(cli):
    with cli.open() as store:
        store.create_topic("users", schema={"id": int}, key="id")
        store.alter_topic("users", add_columns={"active": bool})
    (cli.directory / "rows.csv").write_text("1,true\n")
    cli.run("push", "users", "rows.csv", "--no-header")
    assert table(cli) == [{"id": 1, "active": True}]


@pytest.mark.slow
@pytest.mark.embedded
def test_without_a_schema_each_line_is_a_key_to_delete(cli):
    with cli.open() as store:
        store.create_topic("users", partitions=3).push_many(["1", "2", "3"], keys=["a", "b", "c"])
    (cli.directory / "keys.txt").write_text("a\nc\n")
    cli.run("push", "users", "keys.txt", "--delete")
    assert table(cli, "--metadata", "key") == [{"value": "2", "_key": "b"}]


@pytest.mark.slow
@pytest.mark.embedded
def test_rows_without_a_key_and_deletes_without_a_declared_key_are_refused(cli):
    (cli.directory / "rows.csv").write_text("id,name\n1,a\n,b\n")
    with cli.open() as store:
        keyed = store.create_topic("users", schema={"id": int, "name": str}, key="id")
        plain = store.create_topic("plain", schema={"id": int, "name": str})
        cli.error("push", "users", "rows.csv")
        cli.error("push", "plain", "rows.csv", "--delete", code=2)
        assert keyed.offsets()[0].end == plain.offsets()[0].end == 0


@pytest.mark.slow
@pytest.mark.embedded
def test_lines_fill_a_single_text_column_and_name_text_keys_to_delete(cli):
    with cli.open() as store:
        store.create_topic("users", schema={"name": str}, key="name")
    (cli.directory / "names.txt").write_text("a\n007\nb,c\n")
    (cli.directory / "gone.txt").write_text("007\nb,c\n")
    cli.run("push", "users", "names.txt")
    assert table(cli) == [{"name": "007"}, {"name": "a"}, {"name": "b,c"}]
    with cli.open() as store:
        store.alter_topic("users", add_columns={"age": int})
    cli.run("push", "users", "gone.txt", "--delete", "--format", "lines")
    assert table(cli) == [{"name": "a", "age": None}]


@pytest.mark.slow
def test_get_with_sequence_by_and_history(cli):
    config = cli.json(*CREATE, "--key", "name", "--sequence-by", "id", "--history", "30d")["config"]
    assert (config["sequence_by"], config["history_us"]) == ("id", 30 * 86_400_000_000)
    (cli.directory / "rows.csv").write_text("id,name\n2,007\n1,007\n1,b\n1,c\n")
    (cli.directory / "gone.csv").write_text("id,name\n1,c\n")
    cli.run("push", "users", "rows.csv")
    cli.run("push", "users", "gone.csv", "--delete")
    found = cli.lines("get", "users", "b", "7", "c", "007")
    assert [each["value"] for each in found] == [{"id": 1, "name": "b"}, {"id": 2, "name": "007"}]
    cli.run("get", "users", "c", code=4)
    assert cli.json("topic", "alter", "users", "--history", "none")["config"]["history_us"] is None


def test_get_takes_a_binary_key_as_it_is_printed(cli):
    cli.run("topic", "create", "users", "--column", "id:binary", "--key", "id")
    keys = [{"base64": "/wA="}, '{"base64": "YQ=="}', "{a"]
    (cli.directory / "rows.jsonl").write_text("".join(json.dumps({"id": each}) + "\n" for each in keys))
    cli.run("push", "users", "rows.jsonl")
    found = cli.lines("get", "users", json.dumps(keys[0]), *keys[1:])
    assert [each["value"]["id"] for each in found] == keys


@pytest.mark.slow
def test_history_needs_no_key(cli):
    config = cli.json(*CREATE, "--history", "30d")["config"]
    assert (config["replaced_history_us"], config["history_us"]) == (30 * 86_400_000_000, None)
    assert "30 days" in cli.run("topic", "describe", "users").stdout
    assert cli.json("topic", "alter", "users", "--history", "none")["config"]["replaced_history_us"] is None
