"""The CLI reference is current, and the guide's examples run."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from jjq.cli import exits
from jjq.cli.invocation import Invocation
from tests.cli import reference
from tests.support.cli import Cli
from tests.support.examples import blocks

DOCS = Path(__file__).resolve().parents[2] / "docs"
GUIDE = DOCS / "guides" / "cli.md"


def test_the_reference_is_current() -> None:
    assert reference.PAGE.read_text(encoding="utf-8") == reference.render(), "run `python -m tests.cli.reference`"


def test_every_exit_code_is_documented() -> None:
    codes = [str(value) for name, value in vars(exits).items() if name.isupper()]
    assert re.findall(r"^\| (\d+) \|", GUIDE.read_text(encoding="utf-8"), re.MULTILINE) == codes


def test_commands_point_to_the_table_that_compares_them() -> None:
    contexts = [context for context in reference.leaves(reference.ROOT) if context.command.compared_in]
    assert len(contexts) == 12
    for context in contexts:
        heading = context.command.compared_in
        section = GUIDE.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        assert f"`{context.command_path}`" in section
        assert heading in context.get_help()


@pytest.mark.parametrize("context", list(reference.leaves(reference.ROOT)), ids=lambda each: each.command_path)
def test_help_examples_parse(context) -> None:
    assert context.command.examples
    for example in context.command.examples:
        assert example in context.get_help()
        arguments = re.search(rf"{context.command_path}([^|;>)#]*)", example)[1]
        context.command.make_context("jjq", shlex.split(arguments), obj=Invocation())


@pytest.mark.embedded
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", ["cli.md", "files.md", "kafka.md"])
def test_the_examples_run_in_order(cli: Cli, page: str) -> None:
    path = os.pathsep.join([str(Path(sys.executable).parent), cli.environment["PATH"]])
    for where, code in shell_commands(GUIDE.with_name(page)):
        words = shlex.split(code, comments=True)
        if words[0] == "jjq" and not set("$|<>\n") & set(code):
            cli.run(*words[1:])
            continue
        done = subprocess.run(
            ["sh", "-euc", code], env=cli.environment | {"PATH": path}, cwd=cli.directory, capture_output=True
        )
        assert done.returncode == 0, f"line {where}: {done.stderr.decode()}"
        assert done.stderr == b"", f"line {where}"


def shell_commands(page: Path) -> Iterator[tuple[int, str]]:
    """The example commands with their line numbers. Commands that share a variable are grouped."""
    for block in blocks(page, "sh"):
        if "=$(" in block.code:
            yield block.line, block.code
        else:
            yield from enumerate(block.code.splitlines(), block.line)
