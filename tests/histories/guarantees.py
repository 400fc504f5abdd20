"""Parses the table in docs/guarantees.md. The rules allow a reader only what its row says."""

import re
from pathlib import Path

from tests.histories.history import NO_POSITION, Finding, Kind

PAGE = Path(__file__).parents[2] / "docs" / "guarantees.md"
NOT_APPLICABLE = "-"
WORDS = {"error", "repeats", "omits", "wrong", "stale", "waits", "blocks"}


def _parse() -> dict[str, dict[Kind, str]]:
    lines = (
        re.search(r"^\| Reader \|.*?\n\n", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)[0]
        .strip()
        .splitlines()
    )
    (_, *kinds), _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {reader: dict(zip(map(Kind, kinds), cells, strict=True)) for reader, *cells in rows}


TABLE = _parse()


def allowed(reader: str, kind: Kind) -> set[str]:
    """The words in a cell."""
    cell = TABLE[reader].get(kind, "ok")
    words = set(re.findall(r"\w+", cell)) - {"ok"}
    assert words <= WORDS, cell
    return words


def permits(words: set[str], finding: Finding) -> bool:
    """Whether a cell with these words covers what a reader noticed."""
    if finding.word == "error" and finding.call.error not in NO_POSITION:
        return False
    return finding.word in words or "wrong" in words
