"""`jjq tail` and `jjq topic` on a topic with a base."""

import json

import pytest

import jjq
from jjq.cli import main
from tests.support.brokers import create_token_secret, serving
from tests.support.tables import pass_history


@pytest.mark.slow
def test_tail_notes_a_base_if_it_reaches_the_start_of_the_log(cli):
    with cli.open() as store:
        (topic := store.create_topic("t", schema={"id": int}, key="id", history="1 day")).push({"id": 1})
        pass_history(store)
        topic.push({"id": 2})
    for flags in ((), ("--start", "earliest")):
        result = cli.run("tail", "t", "--json", *flags, said=True)
        assert "--latest-by-key" in json.loads(result.stderr)["note"]
        assert json.loads(result.stdout)["offset"] == 1
    assert cli.run("tail", "t", "-n", "1").stderr == ""


@pytest.mark.slow
def test_topic_commands_count_the_rows_of_a_base(cli):
    with cli.open() as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day", partitions=2)
        topic.push_many([{"id": n} for n in range(137)])
        pass_history(store)
    info = json.loads(cli.run("topic", "describe", "t", "--json").stdout)
    assert (info["records"], info["base_rows"]) == (0, 137)
    assert 0 < info["base_bytes"] <= info["snapshot_bytes"]
    for command in (("describe", "t"), ("list",), ("empty", "t", "--yes")):
        assert "137" in cli.run("topic", *command).stdout.split()
    assert "base_rows" not in json.loads(cli.run("topic", "describe", "t", "--json").stdout)


def test_describe_counts_the_base_of_a_replaced_topic(cli):
    with cli.open() as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", history="1 day")
        topic.push_many([{"id": n} for n in range(137)])
        pass_history(store)
        store.swap_topic(store.draft_topic("t", mode="overwrite"))
    replaced = json.loads(cli.run("topic", "describe", "t", "--json").stdout)["replaced"]
    assert (replaced["records"], replaced["base_rows"]) == (0, 137)
    assert "137" in cli.run("topic", "describe", "t").stdout.split()


def test_delete_counts_the_rows_of_a_base(cli):
    with cli.open() as store:
        store.create_topic("t", schema={"id": int}, key="id", history="1 day").push({"id": 1})
        pass_history(store)
    assert json.loads(cli.run("topic", "delete", "t", "--yes", "--json").stdout)["base_rows"] == 1


@pytest.mark.slow
def test_token_that_cannot_read_a_base_still_lists_its_topic(tmp_path, monkeypatch, capsys):
    with jjq.open(tmp_path) as store:
        store.create_topic("t", schema={"id": int}, key="id", history="1 day").push({"id": 1})
        pass_history(store)
    monkeypatch.setenv("JJQ_TOKEN", create_token_secret(tmp_path, "loader", write="t"))
    with serving(tmp_path) as broker:
        assert main(["topic", "list", "--json", "--broker", broker.ready["flight"]]) == 0
    (info,) = json.loads(capsys.readouterr().out)
    assert (info["name"], "base_rows" in info) == ("t", False)
