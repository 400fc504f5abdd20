"""The advice of commands about keys works when it is followed."""

import re

import pytest

pytestmark = pytest.mark.sampled(2, fast=1)


def test_retention_on_a_keyed_topic_gets_a_warning(cli):
    create = ("topic", "create", "--column", "id:int64", "--retention", "1d")
    assert cli.run(*create, "events").stderr == ""
    assert "history" in cli.run(*create, "users", "--key", "id", said=True).stderr
    assert "history" in cli.run("topic", "alter", "users", "--retention", "2d", said=True).stderr
    assert cli.run("topic", "alter", "users", "--sync", "none").stderr == ""
    assert cli.run("topic", "alter", "users", "--retention", "none", "--history", "1d").stderr == ""


def test_get_without_keys_names_commands_that_add_a_key_or_print_the_records(cli):
    with cli.open() as store:
        store.create_topic("users", schema={"id": int}).push({"id": 1})
    error = cli.run("get", "users", "1", code=2).stderr
    add_key, export = re.findall(r"`jjq ([^`]+)`", error)
    assert cli.lines(*export.split()) == [{"id": 1}]
    cli.run(*add_key.replace("COLUMN", "id").split())
    cli.run("get", "users", "1")
