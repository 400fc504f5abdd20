"""`jjq topic vacuum`."""

import re
import shlex


def test_command_that_delete_rows_names_erases_the_rows(cli):
    with cli.open() as store:
        store.create_topic("t", schema={"id": int}, key="id").push_many([{"id": 1}, {"id": 2}])

    def logged_ids():
        with cli.open() as store:
            return store.topic("t").read().read_all()["id"].to_pylist()

    (command,) = re.findall("`jjq (.*)`", cli.text("topic", "delete-rows", "t", "--where", "id = 1", "--yes"))
    assert cli.json("topic", "vacuum", "t", "--hours", "1.5", "--yes") == {"topic": "t", "hours": 1.5}
    cli.error(*shlex.split(command), code=2)  # it is not confirmed
    cli.error("topic", "vacuum", "t", "--yes", code=2)
    assert logged_ids() == [1, 2, 1]
    cli.run(*shlex.split(command), "--yes")
    assert logged_ids() == [2]
    with cli.open() as store:
        assert store.topic("t").table()["id"].to_pylist() == [2]
