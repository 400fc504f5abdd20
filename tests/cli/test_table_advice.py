"""The advice of commands about keys works when it is followed."""

import re

import pytest

pytestmark = pytest.mark.sampled(2, fast=1)


def test_retention_on_a_keyed_topic_is_refused_with_flags_that_work(cli):
    create = ("topic", "create", "users", "--column", "id:int64", "--key", "id")
    error = cli.run(*create, "--retention", "1d", code=2).stderr
    cli.run(*create, *" ".join(re.findall(r"--[a-z-]+ \w+", error)).split())
    with cli.open() as store:
        config = store.topic("users").config
    assert (config.retention_us, config.history_us) == (None, 7 * 86_400_000_000)


@pytest.mark.slow
def test_get_without_keys_names_commands_that_add_a_key_or_print_the_records(cli):
    with cli.open() as store:
        store.create_topic("users", schema={"id": int}).push({"id": 1})
    error = cli.run("get", "users", "1", code=2).stderr
    add_key, export = re.findall(r"`jjq ([^`]+)`", error)
    assert cli.lines(*export.split()) == [{"id": 1}]
    cli.run(*add_key.replace("COLUMN", "id").split())
    cli.run("get", "users", "1")
