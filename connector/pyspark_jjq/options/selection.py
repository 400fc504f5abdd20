"""Selection of topics and partitions: the subscribe, topic, subscribePattern and assign options."""

import functools
import re
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from jjq.config import MAX_PARTITIONS
from pyspark_jjq.options.values import json_object, names_in, short_json

_MAX_LISTED = 3  # topics listed in an error
OPTIONS = ("subscribe", "topic", "subscribePattern", "assign")


@dataclass(frozen=True, slots=True)
class Selection:
    """Topics selected by name or by a full-match pattern. `assignment` restricts the partitions."""

    names: tuple[str, ...] = ()
    pattern: str | None = None
    assignment: Mapping[str, tuple[int, ...]] | None = None
    version: int | None = None  # of the one named topic
    ending_time: str | None = None  # if given, a name means the topic that had it just before then

    def selects(self, topic: str) -> bool:
        if self.pattern is None:
            return topic in self.names
        return compile_java_pattern(self.pattern).fullmatch(topic) is not None

    def check_no_glob(self, topics: Sequence[str]) -> None:
        """For a pattern that matched nothing, raise InvalidArgument if it would match as a glob."""
        pattern = self.pattern or ""
        glob_regex = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".").replace(r"\-", "-")
        glob_matches = [topic for topic in topics if re.fullmatch(glob_regex, topic)]
        if glob_matches:
            more = " and more" if len(glob_matches) > _MAX_LISTED else ""
            raise InvalidArgument(
                f"subscribePattern {short_repr(pattern)} is a regular expression, and matches no topic; {short_repr(glob_regex)} matches "
                f"{', '.join(glob_matches[:_MAX_LISTED])}{more}"
            )

    def partitions(self, topic: str, count: int) -> tuple[int, ...]:
        """Return the partitions to read. Raises InvalidArgument if an assigned partition does not exist."""
        if self.assignment is None:
            return tuple(range(count))
        for partition in self.assignment[topic]:
            if partition >= count:
                raise InvalidArgument(
                    f"assign names partition {partition} of topic {topic!r}, which has 0 to {count - 1}"
                )
        return self.assignment[topic]

    def __str__(self) -> str:
        return ", ".join(self.names) if self.pattern is None else f"subscribePattern {self.pattern!r}"


def parse_selection(options: Mapping[str, str]) -> Selection:
    """Parse the one selection option in `options`, which is keyed by lower-case name."""
    set_options = [name for name in OPTIONS if options.get(name.lower())]
    if len(set_options) > 1:
        raise InvalidArgument(f"{' and '.join(set_options)} cannot be combined; set only one")
    if not set_options:
        raise InvalidArgument(
            'no topic specified: set .option("subscribe", "flights"), "a,b" for several, or .option("subscribePattern", "flights-.*")'
        )
    [option] = set_options
    if option == "subscribePattern":
        compile_java_pattern(options["subscribepattern"])
        return Selection(pattern=options["subscribepattern"])
    if option == "assign":
        assignment = _parse_assignment(options["assign"])
        return Selection(names=tuple(assignment), assignment=assignment)
    return Selection(names=names_in(options, option) or ())


def _parse_assignment(text: str) -> dict[str, tuple[int, ...]]:
    example = '{"flights":[0,1]}'
    partitions_by_topic: dict[str, tuple[int, ...]] = {}
    for topic, partitions in json_object(text, "assign", f"JSON of topics and partitions such as {example}").items():
        if not isinstance(partitions, list) or not partitions:
            raise InvalidArgument(
                f"assign: invalid value {short_json(partitions)} for topic {topic!r}; example: {example}"
            )
        for partition in partitions:
            if isinstance(partition, bool) or not isinstance(partition, int) or not 0 <= partition < MAX_PARTITIONS:
                raise InvalidArgument(
                    f"assign: a partition must be a number from 0 to {MAX_PARTITIONS - 1}, not {short_json(partition)}"
                )
        if len(set(partitions)) != len(partitions):
            raise InvalidArgument(f"assign names a partition of topic {topic!r} twice: {short_json(partitions)}")
        partitions_by_topic[topic] = tuple(sorted(partitions))
    if not partitions_by_topic:
        raise InvalidArgument(f"assign names no topic; write it as in {example}")
    return partitions_by_topic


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
def compile_java_pattern(pattern: str) -> re.Pattern[str]:
    """Compile a Java regular expression. Raises InvalidArgument if it is invalid or cannot be translated."""
    in_brackets = False

    def translate_match(match: re.Match[str]) -> str:
        """Return Python's syntax for one Java construct, and track whether a character class is open."""
        nonlocal in_brackets
        if (literal := match["quoted"]) is not None:
            return re.escape(literal)
        if (class_name := match["named"]) is not None:
            if class_name not in _CLASSES or (in_brackets and match["negated"] == "P"):
                raise InvalidArgument(
                    f"subscribePattern {short_repr(pattern)}: {match[0]} is not supported; {_PATTERN_ADVICE}"
                )
            members = _CLASSES[class_name]
            return members if in_brackets else f"[{'^' if match['negated'] == 'P' else ''}{members}]"
        if match["group"] is not None:
            return f"(?P<{match['group']}>"
        if match["reference"] is not None:
            return f"(?P={match['reference']})"
        if match["end"] is not None:
            return r"\Z"
        if match["bracket"] is not None:
            if in_brackets and match["bracket"] == "[":
                raise InvalidArgument(
                    f"subscribePattern {short_repr(pattern)} has a nested character class; {_PATTERN_ADVICE}"
                )
            in_brackets = match["bracket"] == "["
        return match[0]

    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", FutureWarning)  # for [a&&b] and [[a]b], which mean something else in Java
            return re.compile(_JAVA_SYNTAX.sub(translate_match, pattern), re.ASCII)
    except (re.error, FutureWarning, OverflowError, ValueError) as error:
        raise InvalidArgument(
            f"subscribePattern {short_repr(pattern)} is invalid: {error}; {_PATTERN_ADVICE}"
        ) from None


_PATTERN_ADVICE = "write an expression such as 'flights-.*' or 'a|b', without Java's nested classes and &&"
