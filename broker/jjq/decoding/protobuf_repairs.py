"""Repairs the text that Karapace prints for a schema that was registered in binary form, where protoc refuses it.

That text has one statement on each line. The repairs keep the line numbers, and the meaning of a valid file.
"""

import re
from dataclasses import dataclass, field

_MODERN_SYNTAX = re.compile(r"""\bsyntax\s*=\s*["']proto3|\bedition\s*=\s*["']""")
# Karapace mixes reserved numbers and names, prints `optimize_for` as a number, and leaves the backslashes of options
# such as `php_namespace` unescaped. Decoding needs none of these statements.
_UNNEEDED_STATEMENT = re.compile(r'\s*reserved [\d"][^;]*;|option optimize_for = \d+;|option \w+ = "[^"]*\\[^"]*";')
_BLOCK_START = re.compile(r"\s*(\w+) .*\{")
_FIELD_WITHOUT_LABEL = re.compile(r"\s*(?!option )[\w.]+ \w+ = \d+;")
_ENUM_VALUE = re.compile(r"\s*\w+ = (-?\d+)\b.*")


@dataclass
class _Block:
    keyword: str
    enum_numbers: set[str] = field(default_factory=set)
    allows_aliases: bool = False


def repair_text(text: str) -> str:
    """Drop the unneeded statements, and restore `allow_alias` and the `optional` labels of proto2."""
    needs_labels = not _MODERN_SYNTAX.search(text)
    blocks = [_Block("file")]
    lines = []
    for line in text.split("\n"):
        block = blocks[-1]
        if _UNNEEDED_STATEMENT.fullmatch(line):
            line = ""
        elif block_start := _BLOCK_START.fullmatch(line):
            blocks.append(_Block(keyword=block_start[1]))
        elif line.strip() in ("}", "};") and len(blocks) > 1:
            blocks.pop()
        elif block.keyword == "enum":
            line = _repair_enum_line(line, block)
        elif block.keyword == "message" and needs_labels and _FIELD_WITHOUT_LABEL.fullmatch(line):
            line = f"optional {line}"
        lines.append(line)
    return "\n".join(lines)


def _repair_enum_line(line: str, enum: _Block) -> str:
    """Return a line of an enum, preceded by `option allow_alias` if it is the first to repeat a number.

    The option cannot be added to every enum, because protoc refuses it in an enum without aliases.
    """
    if "option allow_alias" in line:
        enum.allows_aliases = True
    enum_value = _ENUM_VALUE.fullmatch(line)
    if enum_value is None or enum.allows_aliases:
        return line
    number = enum_value[1]
    if number in enum.enum_numbers:
        enum.allows_aliases = True
        return f"option allow_alias = true; {line}"
    enum.enum_numbers.add(number)
    return line
