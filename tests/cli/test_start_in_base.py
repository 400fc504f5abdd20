"""The commands that the refusal of a start within a base advises."""

import re
import shlex

import pytest

from tests.support.tables import pass_history


@pytest.mark.embedded
@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize("command", ["subscriber create t c", "channel create t c", "subscriber seek old earliest"])
def test_advised_commands_work(cli, command):
    with cli.open() as store:
        topic = store.create_topic("t", schema={"id": int}, key="id", partitions=2, history="1 day")
        topic.push_many([{"id": key} for key in range(3)])
        pass_history(store)
        topic.push({"id": 3})
        store.create_subscriber("t", "old", start="latest").close()
    error = cli.error(*command.split())
    at_latest, load_table, at_remaining = map(shlex.split, re.findall("`jjq (.*?)`", error))
    cli.run(*at_latest)
    assert sorted(row["id"] for row in cli.lines(*load_table)) == [0, 1, 2, 3]
    if "seek" not in command:
        at_remaining[at_remaining.index("c")] = "rest"
    assert cli.json(*at_remaining)["depth" if "channel" in command else "records"] == 1
