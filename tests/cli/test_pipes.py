"""`jjq pipe ...`."""

import pytest

from tests.support.cli import Cli

pytestmark = [pytest.mark.slow, pytest.mark.sampled(1)]


def test_life_of_a_pipe(cli: Cli) -> None:
    cli.run("topic", "create", "orders")
    cli.run("push", "orders", "--format", "lines", stdin='{"id": 1, "at": 1000}\n{"id": "\\u001b[2J"}\n{"id": 2}\n')
    settings = ("--key", "id", "--column", "at:timestamp", "--epoch-unit", "ms")
    assert cli.json("pipe", "create", "orders", "table", "--format", "json", *settings)["on_error"] == "stop"
    assert "--exist-ok" in cli.error("pipe", "create", "orders", "table")
    text = cli.text("pipe", "run", code=1)
    assert text.splitlines()[1].split() == ["table", "orders", "table", "json", "stopped", "2", "1", "0"]
    assert "offset 1" in text
    assert "\x1b" not in text
    assert "offset 1" in cli.text("stats")
    cli.run("pipe", "resume", "table", "--skip")
    [pipe] = cli.json("pipe", "run", "table")
    assert (pipe["state"], pipe["lag"], pipe["rows"], pipe["dead"]) == ("running", 0, 2, 1)
    assert cli.json("pipe", "pause", "table")["state"] == "paused"
    assert cli.json("pipe", "list") == [pipe | {"state": "paused"}]
    cli.error("pipe", "delete", "table", code=2)
    cli.run("pipe", "delete", "table", "--yes")
    assert cli.json("pipe", "list") == []
    assert "secret" not in cli.error(
        "pipe", "create", "orders", "t", "--registry", "http://me:secret@127.0.0.1:1", code=2
    )
