"""`jjq topic vacuum`."""

import re
import shlex

from tests.support.job_commits import commit_query, offsets_in


def test_command_that_delete_rows_names_erases_the_rows(cli):
    with cli.open() as store:
        store.create_topic("t", schema={"id": int}, key="id").push_many([{"id": 1}, {"id": 2}])

    def logged_ids():
        with cli.open() as store:
            return store.topic("t").read().read_all()["id"].to_pylist()

    report = {"topic": "t", "copies": [], "stranded": []}
    (command,) = re.findall("`jjq (.*)`", cli.text("topic", "delete-rows", "t", "--where", "id = 1", "--yes"))
    assert cli.json("topic", "vacuum", "t", "--hours", "1.5", "--yes") == report | {"hours": 1.5}
    assert cli.json("topic", "vacuum", "t", "--yes") == report | {"hours": 168}
    cli.error(*shlex.split(command), code=2)  # it is not confirmed
    assert logged_ids() == [1, 2, 1]
    cli.run(*shlex.split(command), "--yes")
    assert logged_ids() == [2]
    with cli.open() as store:
        assert store.topic("t").table()["id"].to_pylist() == [2]


def test_flag_that_a_refusal_names_overrides_the_reader_and_copies_are_printed(cli):
    with cli.open() as store:
        topic = store.create_topic("t", schema={"id": int}, key="id")
        store.create_subscriber("t", "report").close()
        topic.push_many([{"id": 1}, {"id": 1}])
        commit_query(store, "job", [offsets_in(topic, 2)], ["out"])

    (flag,) = re.findall(r"--\w+", cli.error("topic", "vacuum", "t", "--hours", "0", "--yes"))
    text = cli.text("topic", "vacuum", "t", "--hours", "0", "--yes", flag)

    assert "subscriber 'report'" in text
    commands = [shlex.split(line, comments=True) for line in text.splitlines() if line.startswith("  ")]
    assert commands == [
        ["jjq", "topic", "delete-rows", "out", "--where", "CONDITION"],
        ["jjq", "topic", "vacuum", "out", "--hours", "0"],
    ]
