"""The flags, exit codes and machine-readable output of the command line."""

import contextlib
import json
import re
import shlex
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

import jjq
from tests.compat.harness import Result, broker, run_cli, script
from tests.compat.probes.library import TABLE
from tests.compat.recordings import shape

COMMANDS = Path(__file__).with_name("cli_commands.txt")
PRINTS_RECORDS = {"tail", "pop", "peek", "receive", "subscribe"}
# These report measurements or internal work, so only their keys are pinned.
KEYS_ONLY = {"backup", "bench", "check", "cold", "maintain", "repair", "restore", "upgrade", "verify"}


def flags_in_help(command: str) -> list[str]:
    result = run_cli([*command.split(), "--help"])
    assert result.code == 0, result.stderr
    # An option's entry starts a line and ends at the gap before its description.
    entries = re.findall(r"^ {1,6}(-.*?)(?:  |$)", result.stdout, re.MULTILINE)
    return sorted(set(re.findall(r"(?<![\w-])--?[a-zA-Z][\w-]*", " ".join(entries))))


def flags(_: Path) -> dict[str, list[str]]:
    """Lists the commands from the release's parser. Only the recorder calls this."""
    from jjq.cli.commands import root

    commands = [""]
    for name, parser in root.commands.items():
        commands += [name, *(f"{name} {subcommand}" for subcommand in getattr(parser, "commands", {}))]
    return {command: flags_in_help(command) for command in commands}


def documents(text: str) -> Any:
    """Parses one JSON document or one per line. Any other text is returned unchanged."""
    for pieces in (text.splitlines(), [text]):
        with contextlib.suppress(ValueError):
            return [json.loads(piece) for piece in pieces]
    return text


def outcome(words: list[str], result: Result) -> dict[str, Any]:
    found: dict[str, Any] = {"exit": result.code}
    prints_records = PRINTS_RECORDS & set(words) and not {"table", "-h"} & set(words)
    if "--json" in words or prints_records or result.code:
        found["stdout"] = documents(result.stdout)
    if prints_records:
        found["lines"] = result.stdout.count("\n")
    if words[0] in KEYS_ONLY:
        found["stdout"] = [shape(each[0] if isinstance(each, list) else each) for each in found["stdout"]]
    if "--json" in words and result.code in (1, 2):
        found["stderr"] = documents(result.stderr)
    return found


def first_segment(topic: str) -> jjq.SegmentInfo:
    with jjq.open("jjq-data", maintenance=False) as store:
        return store.topic(topic).segments()[0]


def load_tests(directory: Path) -> dict[str, Any]:
    lines = ["check --seconds 1 --producers 1 --consumers 1 --no-kills --json", "bench --size 100 --seconds 0.1 --json"]
    with contextlib.chdir(directory):
        return {line: outcome(line.split(), run_cli(line.split())) for line in lines}


def observe(directory: Path) -> dict[str, Any]:
    found = {}
    with broker(directory / "served", "--no-http") as addresses, contextlib.chdir(directory):
        found["serve --json"] = addresses
        Path("rows.csv").write_text("city,number\nOslo,1\nLima,2\n")
        Path("jjq.toml").write_text('tokens = "other.json"\n')
        pq.write_table(TABLE, "rows.parquet")
        for line in script(COMMANDS):
            command, _, stdin = re.sub(r"\bBROKER\b", addresses["flight"], line).partition(" <<< ")
            words = [first_segment("log").id if word == "SEGMENT" else word for word in shlex.split(command)]
            words = [str(directory / "bucket") if word == "BUCKET" else word for word in words]
            variables = dict([words.pop(0).split("=")]) if command.startswith("JJQ_") else {}
            result = run_cli(words, stdin.replace("\\n", "\n"), **variables)
            found[f"{line} (again)" if line in found else line] = outcome(words, result)
        Path(first_segment("log").path).unlink()
        damaged = run_cli(["verify", "--json"])
        found["verify with a missing file"] = [damaged.code, shape(json.loads(damaged.stdout)["problems"][0])]
    return found
