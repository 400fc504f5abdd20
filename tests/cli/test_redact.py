"""`jjq topic redact`."""

import sys
from unittest import mock

import pytest

from jjq.cli.invocation import confirm
from tests.support.redaction import (
    records,
    short_recheck,  # noqa: F401
)


@pytest.mark.slow
def test_the_command_shows_the_count_asks_and_names_the_copies(cli):
    with cli.open() as store:
        store.create_topic("raw").push_many([b"Bob"] * 3)
        store.overwrite_topic("raw", [b'{"name": "Bob"}', b'{"name": "Ann"}', b"Bob"])
        dead = store.create_pipe("raw", "people").dead_letter
        store.run_pipes()
    (cli.directory / "where.sql").write_text("contains(value, 'Bob')\n")
    command = "topic", "redact", "raw", "--where", "@where.sql"
    question = cli.run(*command, code=2, said=True).stderr
    assert "2 records" in question
    assert "3 records" in question
    result = cli.json(*command, "--yes")
    assert (result["redacted"], result["copied_records"]) == (2, 3)
    copies = {copy["topic"]: copy["kind"] for copy in result["copies"]}
    assert copies == {"people": "table", dead: "dead_letters"}
    cli.run("topic", "redact", "people", "--where", "name = 'Bob'", "--columns", "name, _key", "--yes")
    cli.error("topic", "redact", "raw", "--where", "@missing.sql", "--yes", code=2)
    with cli.open() as store:
        assert [row["name"] for row in records(store, "people")] == [None, "Ann"]


def test_the_prompt_escapes_control_characters(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", mock.Mock(readline=lambda: "y"))
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    confirm(False, "email\x1b[2J")
    prompt = capsys.readouterr().err
    assert ("email" in prompt, "\x1b" in prompt) == (True, False)
