"""Selection of topics and partitions: the subscribe, topic, subscribePattern and assign options."""

from __future__ import annotations

import functools
import re
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from jjq import InvalidArgument
from jjq.integration import MAX_PARTITIONS, short_repr
from pyspark_jjq.options.values import json_object, names_in, shown_json

_MAX_LISTED = 3  # topics listed in an error
OPTIONS = ("subscribe", "topic", "subscribePattern", "assign")


@dataclass(frozen=True, slots=True)
class Selection:
    """Topics selected by name or by a full-match pattern. `assigned` restricts the partitions."""

    names: tuple[str, ...] = ()
    pattern: str | None = None
    assigned: Mapping[str, tuple[int, ...]] | None = None
    version: int | None = None  # of the one named topic
    ending_time: str | None = None  # if given, a name means the topic that had it just before then

    def wants(self, topic: str) -> bool:
        if self.pattern is None:
            return topic in self.names
        return compiled(self.pattern).fullmatch(topic) is not None

    def check_no_glob(self, topics: Sequence[str]) -> None:
        """For a pattern that matched nothing, raise InvalidArgument if it would match as a glob."""
        pattern = self.pattern or ""
        written = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".").replace(r"\-", "-")
        meant = [topic for topic in topics if re.fullmatch(written, topic)]
        if meant:
            more = " and more" if len(meant) > _MAX_LISTED else ""
            raise InvalidArgument(
                f"subscribePattern {short_repr(pattern)} is a regular expression, and matches no topic; {short_repr(written)} matches "
                f"{', '.join(meant[:_MAX_LISTED])}{more}"
            )

    def partitions(self, topic: str, count: int) -> tuple[int, ...]:
        """Return the partitions to read. Raises InvalidArgument if an assigned partition does not exist."""
        if self.assigned is None:
            return tuple(range(count))
        for partition in self.assigned[topic]:
            if partition >= count:
                raise InvalidArgument(
                    f"assign names partition {partition} of topic {topic!r}, which has 0 to {count - 1}"
                )
        return self.assigned[topic]

    def __str__(self) -> str:
        return ", ".join(self.names) if self.pattern is None else f"subscribePattern {self.pattern!r}"


def parse_selection(given: Mapping[str, str]) -> Selection:
    """Parse the one selection option in `given`, which is keyed by lower-case name."""
    named = [name for name in OPTIONS if given.get(name.lower())]
    if len(named) > 1:
        raise InvalidArgument(f"{' and '.join(named)} cannot be combined; set only one")
    if not named:
        raise InvalidArgument(
            'no topic specified: set .option("subscribe", "flights"), "a,b" for several, or .option("subscribePattern", "flights-.*")'
        )
    [option] = named
    if option == "subscribePattern":
        compiled(given["subscribepattern"])
        return Selection(pattern=given["subscribepattern"])
    if option == "assign":
        assigned = _assigned(given["assign"])
        return Selection(names=tuple(assigned), assigned=assigned)
    return Selection(names=names_in(given, option) or ())


def _assigned(text: str) -> dict[str, tuple[int, ...]]:
    example = '{"flights":[0,1]}'
    found: dict[str, tuple[int, ...]] = {}
    for topic, inside in json_object(text, "assign", f"JSON of topics and partitions such as {example}").items():
        if not isinstance(inside, list) or not inside:
            raise InvalidArgument(f"assign: invalid value {shown_json(inside)} for topic {topic!r}; example: {example}")
        for partition in inside:
            if isinstance(partition, bool) or not isinstance(partition, int) or not 0 <= partition < MAX_PARTITIONS:
                raise InvalidArgument(
                    f"assign: a partition must be a number from 0 to {MAX_PARTITIONS - 1}, not {shown_json(partition)}"
                )
        if len(set(inside)) != len(inside):
            raise InvalidArgument(f"assign names a partition of topic {topic!r} twice: {shown_json(inside)}")
        found[topic] = tuple(sorted(inside))
    if not found:
        raise InvalidArgument(f"assign names no topic; write it as in {example}")
    return found


# Java character classes that Python lacks. ASCII ranges suffice because topic names are ASCII.
_CLASSES = {
    "Lower": "a-z", "Upper": "A-Z", "Alpha": "a-zA-Z", "Digit": "0-9", "Alnum": "a-zA-Z0-9", "XDigit": "0-9a-fA-F",
    "Punct": r"!-/:-@\[-`{-~", "L": "a-zA-Z", "Ll": "a-z", "Lu": "A-Z", "N": "0-9", "Nd": "0-9",
    "IsAlphabetic": "a-zA-Z", "IsDigit": "0-9", "IsLowercase": "a-z", "IsUppercase": "A-Z",
}  # fmt: skip
_JAVA_SYNTAX = re.compile(
    r"\\Q(?P<quoted>.*?)(?:\\E|$)"
    r"|\\(?P<negated>[pP])\{(?P<named>\w+)\}"
    r"|\(\?<(?P<group>[A-Za-z]\w*)>"
    r"|\\k<(?P<reference>\w+)>"
    r"|(?P<end>\\z)"
    r"|(?P<escaped>\\.)"
    r"|(?P<bracket>[\[\]])",
    re.DOTALL,
)


@functools.lru_cache(maxsize=64)
def compiled(pattern: str) -> re.Pattern[str]:
    """Compile a Java regular expression. Raises InvalidArgument if it is invalid or cannot be translated."""
    inside = False

    def translated(found: re.Match[str]) -> str:
        nonlocal inside
        if (quoted := found["quoted"]) is not None:
            return re.escape(quoted)
        if (named := found["named"]) is not None:
            if named not in _CLASSES or (inside and found["negated"] == "P"):
                raise InvalidArgument(
                    f"subscribePattern {short_repr(pattern)}: {found[0]} is not supported; {_SUPPORTED}"
                )
            members = _CLASSES[named]
            return members if inside else f"[{'^' if found['negated'] == 'P' else ''}{members}]"
        if found["group"] is not None:
            return f"(?P<{found['group']}>"
        if found["reference"] is not None:
            return f"(?P={found['reference']})"
        if found["end"] is not None:
            return r"\Z"
        if found["bracket"] is not None:
            if inside and found["bracket"] == "[":
                raise InvalidArgument(
                    f"subscribePattern {short_repr(pattern)} has a nested character class; {_SUPPORTED}"
                )
            inside = found["bracket"] == "["
        return found[0]

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", FutureWarning)  # for [a&&b] and [[a]b], which mean something else in Java
            return re.compile(_JAVA_SYNTAX.sub(translated, pattern), re.ASCII)
    except (re.error, FutureWarning, OverflowError, ValueError) as error:
        raise InvalidArgument(f"subscribePattern {short_repr(pattern)} is invalid: {error}; {_SUPPORTED}") from None


_SUPPORTED = "write an expression such as 'flights-.*' or 'a|b', without Java's nested classes and &&"
