"""Extract and run the code blocks of a documentation page."""

import ast
import re
import sys
from pathlib import Path
from typing import Any, NamedTuple


class Block(NamedTuple):
    """A fenced code block. `line` is the 1-based number of its first line."""

    line: int
    code: str

    @property
    def is_spark(self) -> bool:
        return "spark" in self.code


def python_blocks(path: Path) -> list[Block]:
    return blocks(path, "python")


def blocks(path: Path, language: str) -> list[Block]:
    found: list[Block] = []
    lines = path.read_text(encoding="utf-8").splitlines()
    start: int | None = None
    for number, line in enumerate(lines, 1):
        if start is None and line == f"```{language}":
            start = number + 1
        elif start is not None and line == "```":
            found.append(Block(start, "\n".join(lines[start - 1 : number - 1])))
            start = None
    return found


def statements(block: Block) -> list[tuple[ast.stmt, str | None]]:
    """Each statement with the result that a `# ->` comment gives, at the end of its last line or on the next line."""
    lines = [*block.code.splitlines(), ""]
    found = []
    for node in ast.parse("\n" * (block.line - 1) + block.code).body:
        last = (node.end_lineno or 0) - block.line
        _, arrow, wanted = lines[last + lines[last + 1].startswith("# -> ")].partition("# -> ")
        found.append((node, wanted if arrow else None))
    return found


def run_block(path: Path, block: Block, names: dict[str, Any]) -> None:
    """Run a block and check each `# -> value` comment against its expression. `...` matches any text."""
    for node, wanted in statements(block):
        if wanted is None:
            exec(compile(ast.Module([node], []), str(path), "exec"), names)
            continue
        assert isinstance(node, ast.Expr), f"line {node.lineno}: `# ->` must follow an expression"
        value = eval(compile(ast.Expression(node.value), str(path), "eval"), names)
        where = f"line {node.lineno}: {value!r}, not {wanted}"
        if "..." in wanted:
            assert re.fullmatch(re.escape(wanted).replace(r"\.\.\.", ".*"), repr(value)), where
        else:
            assert value == ast.literal_eval(wanted), where


def run_page(path: Path, *, with_spark: bool) -> None:
    """Run a page's Python in order. Without Spark, stop at the first statement that needs a session."""
    names = {"__name__": "__main__"}
    for block in python_blocks(path):
        before, session, _ = block.code.partition("spark = SparkSession")
        if session and not with_spark:
            run_block(path, block._replace(code=before), names)
            return
        run_block(path, block, names)


if __name__ == "__main__":
    run_page(Path(sys.argv[1]), with_spark="--spark" in sys.argv)
