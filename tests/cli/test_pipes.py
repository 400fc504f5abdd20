"""`jjq pipe ...`."""

import re
import shlex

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
    assert text.splitlines()[1].split() == ["table", "orders", "table", "json", "stopped", "2", "1", "0", "0"]
    assert "offset 1" in text
    assert "\x1b" not in text
    assert "offset 1" in cli.text("stats")
    [advised] = re.findall(r"`jjq ([^`]+ --skip)`", cli.text("pipe", "list"))
    cli.run(*advised.split())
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


def test_alter_and_rebuild(cli: Cli) -> None:
    cli.run("topic", "create", "orders")
    cli.run("push", "orders", "--format", "lines", stdin='{"at": 1000}\n{"at": 2000}\n{"at": "2026-01-01T00:00:00Z"}\n')
    cli.run("pipe", "create", "orders", "table", "--on-error", "rescue", "--timezone", "Asia/Tokyo")
    assert [(each["rows"], each["rescued"]) for each in cli.json("pipe", "run")] == [(3, 1)]
    pipe = cli.json("pipe", "alter", "table", "--epoch-unit", "s", "--unset", "timezone")
    assert (pipe["on_error"], pipe["epoch_unit"], pipe["timezone"]) == ("rescue", "s", None)
    assert "jjq pipe rebuild table" in cli.error("pipe", "alter", "table", "--column", "at:timestamp", code=2)
    pipe = cli.json("pipe", "rebuild", "table", "--column", "at:timestamp")
    assert (pipe["rows"], pipe["rescued"], pipe["rebuild"]) == (3, 0, None)
    cli.run("pipe", "rebuild", "table", "--no-wait")
    assert cli.json("pipe", "rebuild", "table", "--cancel")["rebuild"] is None
    cli.run("pipe", "delete", "table", "--yes")
    advice = cli.error("pipe", "create", "orders", "table", "--start", "0=1", code=2)
    cli.run("pipe", "create", "orders", "table", *shlex.split(advice[advice.index("--start") :]))
    assert [(each["rows"], each["lag"]) for each in cli.json("pipe", "run")] == [(0, 0)]


def test_protobuf_file_with_imports(cli: Cli, tmp_path) -> None:
    (folder := tmp_path / "protos" / "transit").mkdir(parents=True)
    (folder / "stop.proto").write_text('syntax = "proto3"; message Stop { int32 n = 1; }')
    (folder / "trip.proto").write_text(
        'syntax = "proto3"; package transit; import "transit/stop.proto"; message Trip { int32 id = 4; Stop stop = 1; }'
    )
    cli.run("topic", "create", "trips")
    cli.run("push", "trips", "--format", "lines", stdin="hi A\n")  # the fields 13 and 4
    create = "pipe", "create", "trips", "table", "--format", "protobuf", "--proto", str(folder / "trip.proto")
    assert "--proto-path" in cli.error(*create, code=2)
    assert cli.json(*create, "--proto-path", str(folder.parent), "--message", "Trip")["message"] == "transit.Trip"
    (folder / "trip.proto").unlink()
    cli.run("pipe", "run", said=cli.where == str(cli.store))  # otherwise the broker logs the warning
    assert "#13" in cli.text("pipe", "list")
    assert cli.json("pipe", "alter", "table", "--on-error", "stop")["rows"] == 1


def test_warning_is_listed_until_it_is_cleared(cli: Cli) -> None:
    cli.run("topic", "create", "orders")
    cli.run("push", "orders", "--format", "lines", stdin='{"id": 1, "__deleted": "true"}\n')
    cli.run("pipe", "create", "orders", "table", "--key", "id")
    is_logged_here = cli.where == str(cli.store)  # otherwise the broker logs the warning
    assert "__deleted" in cli.text("pipe", "run", said=is_logged_here)
    assert "__deleted" in cli.text("pipe", "list")
    cli.run("pipe", "alter", "table", "--unset", "warnings")
    assert "__deleted" not in cli.text("pipe", "list")
