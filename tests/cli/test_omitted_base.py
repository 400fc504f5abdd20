"""`jjq tail` on a topic with a base."""

import json

from tests.support.tables import pass_history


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
