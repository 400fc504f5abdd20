"""Parsing of the options that bound a read, such as startingOffsets and endingTimestamp."""

from __future__ import annotations

import ast
import functools
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from jjq import InvalidArgument
from jjq.integration import MAX_PARTITIONS, parse_instant, short_repr
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.options.values import LONG_MAX, json_object, number, shown_json, suggest_name


@dataclass(frozen=True, slots=True)
class Edge:
    """An end of a topic: `earliest` or `latest`."""

    word: str


@dataclass(frozen=True, slots=True)
class Instant:
    """A point in time as written. It is resolved on use, because it may be relative to now."""

    text: str

    def at_us(self, now: int | None = None) -> int:
        """Microseconds since the epoch. A relative time counts from `now`, by default on the local clock."""
        return _instant_us(self.text, "the time", now)


@dataclass(frozen=True, slots=True)
class ByTopic:
    """Offsets by topic and partition (-2 earliest, -1 latest), or an edge for a whole topic."""

    topics: Mapping[str, Edge | Mapping[int, int]]
    reported: Mapping[str, Any] | None = None  # the stream's offsets that these came from, with IDs and lineages


@dataclass(frozen=True, slots=True)
class TimesByTopic:
    """Microseconds since the epoch by topic and partition."""

    topics: Mapping[str, Mapping[int, int]]


@dataclass(frozen=True, slots=True)
class Version:
    """The first or last version of a change feed. Both are inclusive."""

    number: int
    is_end: bool


Boundary = Edge | Instant | ByTopic | TimesByTopic | Version
EARLIEST = Edge("earliest")
LATEST = Edge("latest")


def parse_boundary(given: Mapping[str, str], side: str, selection: Selection) -> Boundary | None:
    """Parse one side's options with Kafka's precedence: a timestamp, then per-partition timestamps, then offsets."""
    one = f"{side}Timestamp"
    many = f"{side}OffsetsByTimestamp"
    offsets = f"{side}Offsets"
    if f"{side}version" in given:
        return _version(given, side, selection, (one, many, offsets))
    if (text := given.get(one.lower())) is not None:
        _instant_us(text, one)
        return Instant(text)
    if (text := given.get(many.lower())) is not None:
        return _times_by_topic(text, many, selection)
    if (text := given.get(offsets.lower())) is not None:
        return parse_offsets(text, offsets, selection)
    return None


def _version(given: Mapping[str, str], side: str, selection: Selection, others: Sequence[str]) -> Edge | Version:
    option = f"{side}Version"
    text = given[f"{side}version"]
    if given.get("readchangefeed", "").lower() != "true" or len(selection.names) != 1:
        raise InvalidArgument(
            f"{option} is for the change feed of one topic; set readChangeFeed to true, and name the topic",
            option=option,
        )
    for other in others:
        if other.lower() in given:
            raise InvalidArgument(f"{option} cannot be combined with {other}; remove one of them", option=option)
    if _edge(text) == LATEST:
        return LATEST
    if (version := number(text)) is None:
        raise InvalidArgument(
            f"{option} must be a number from `jjq topic versions` or latest, not {short_repr(text)}", option=option
        )
    return Version(version, side == "ending")


def parse_offsets(text: str, option: str, selection: Selection) -> Edge | ByTopic:
    """Parse `earliest`, `latest`, or JSON such as `{"t":{"0":23,"1":-1}}` or `{"t":"earliest"}`.

    The offsets in a stream's progress report are accepted too. The partitions are checked later, when the topic is known.
    """
    if (edge := _edge(text)) is not None:
        if option.startswith("ending") and edge == EARLIEST:
            raise InvalidArgument(
                f"{option} cannot be earliest: nothing would be read; leave it out to read to the end"
            )
        return edge
    text, reported = _from_report(text, option, selection)
    example = '{"flights":{"0":23,"1":-1}}'
    by_topic: dict[str, Edge | Mapping[int, int]] = {}
    for topic, inside in json_object(text, option, f"earliest, latest or JSON such as {example}").items():
        if isinstance(inside, str) and (edge := _edge(inside)) is not None:
            by_topic[topic] = edge
        elif isinstance(inside, dict):
            by_topic[topic] = _by_partition(inside, option, functools.partial(_offset, option=option, topic=topic))
        else:
            raise InvalidArgument(
                f"{option}: invalid value {shown_json(inside)} for topic {topic!r}; example: {example}"
            )
        if option.startswith("ending") and _asks_earliest(by_topic[topic]):
            raise InvalidArgument(f"{option} cannot be earliest (-2) for topic {topic!r}; use an offset or latest")
    _check_topics(by_topic, option, selection)
    return ByTopic(by_topic, reported)


def _from_report(text: str, option: str, selection: Selection) -> tuple[str, Mapping[str, Any] | None]:
    """Convert the offsets of a progress report to Kafka's form, and also return them whole. Other text stays as it is."""
    try:
        report = (
            ast.literal_eval(text) if text.startswith("{'") else json.loads(text)
        )  # PySpark 4.0 gives a dict's repr
        topics = {name: inside for name, inside in report["topics"].items() if not inside.get("gone")}
        for name in report.get("unselected", ()):
            if not selection.wants(name):
                topics.pop(name, None)
        plain = {name: {p: at[0] for p, at in inside.items() if p.isdigit()} for name, inside in topics.items()}
        converted = json.dumps(plain)
    except (ValueError, TypeError, LookupError, AttributeError, SyntaxError, RecursionError, MemoryError):
        return text, None
    if "backlog" in report:
        raise InvalidArgument(
            f"{option}: eventTimeOrder was reading a backlog at this point, so no offsets divide the read records from "
            'the others; use a progress report without "backlog"'
        )
    return converted, report


def _asks_earliest(inside: Edge | Mapping[int, int]) -> bool:
    return inside == EARLIEST if isinstance(inside, Edge) else -2 in inside.values()


def _times_by_topic(text: str, option: str, selection: Selection) -> TimesByTopic:
    example = '{"flights":{"0":1357034400000}}'
    by_topic: dict[str, Mapping[int, int]] = {}
    for topic, inside in json_object(text, option, f"JSON such as {example}").items():
        if not isinstance(inside, dict):
            raise InvalidArgument(
                f"{option}: invalid value {shown_json(inside)} for topic {topic!r}; example: {example}"
            )
        by_topic[topic] = _by_partition(
            inside, option, lambda ms: _instant_us(_milliseconds(ms, option, example), option)
        )
    _check_topics(by_topic, option, selection)
    return TimesByTopic(by_topic)


def _milliseconds(ms: object, option: str, example: str) -> str:
    if isinstance(ms, bool) or not isinstance(ms, int):
        raise InvalidArgument(f"{option} takes epoch milliseconds as numbers, as in {example}, not {shown_json(ms)}")
    return str(ms)


def _check_topics(by_topic: Mapping[str, object], option: str, selection: Selection) -> None:
    """Check the topic names against the selection. `read.ranges.check_topics` checks a pattern's actual matches."""
    for topic in by_topic:
        if not selection.wants(topic):
            hint = (
                f"the source reads {selection}"
                if selection.pattern is not None
                else suggest_name(topic, selection.names)
            )
            raise InvalidArgument(f"{option} names topic {topic!r}, which is not read; {hint}")
    missing = [topic for topic in selection.names if topic not in by_topic]
    if missing:
        raise InvalidArgument(f"{option} must name every topic that is read; missing: {', '.join(missing)}")


def _edge(text: str) -> Edge | None:
    word = text.strip().lower()
    return Edge(word) if word in ("earliest", "latest") else None


def _by_partition(inside: Mapping[str, Any], option: str, parse_value: Callable[[Any], int]) -> dict[int, int]:
    found: dict[int, int] = {}
    for text, each in inside.items():
        partition = _partition(text, option)
        if partition in found:  # `0` and `00`; the JSON parser has already rejected identical keys
            raise InvalidArgument(f"{option} names partition {partition} twice")
        found[partition] = parse_value(each)
    return found


def _partition(text: str, option: str) -> int:
    partition = number(text)
    if partition is None or partition >= MAX_PARTITIONS:
        raise InvalidArgument(
            f"{option}: a partition must be a quoted number from 0 to {MAX_PARTITIONS - 1}, not {short_repr(text)}"
        )
    return partition


def _offset(value: object, option: str, topic: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not -2 <= value <= LONG_MAX:
        raise InvalidArgument(
            f"{option}: an offset of topic {topic!r} must be a whole number from 0, -1 for latest or -2 for earliest, not {shown_json(value)}"
        )
    return value


# March 1973 to the year 5138 in milliseconds. A number outside this range probably has another unit.
_MS_LOW = 10**11
_MS_HIGH = 10**14


def _instant_us(text: str, option: str, now: int | None = None) -> int:
    """Convert epoch milliseconds, ISO-8601 with a zone, or a relative time to epoch microseconds."""
    digits = text.removeprefix("-")
    if digits.isascii() and digits.isdigit():
        ms = number(text)
        if ms is None or 0 < ms < _MS_LOW or ms >= _MS_HIGH:
            unit = "seconds" if ms is not None and ms < _MS_LOW else "microseconds or nanoseconds"
            hint = "" if text.startswith("-") else f" (it looks like {unit})"
            raise InvalidArgument(
                f"{option} {text if len(text) < 100 else short_repr(text)} is not plausible as milliseconds since 1970{hint}; "
                "write milliseconds, or ISO-8601 with a zone such as 2013-01-01T10:00:00Z"
            )
        return ms * 1000
    try:
        us = parse_instant(text, now)
    except InvalidArgument as error:
        raise InvalidArgument(f"{option}: {error.message}") from None
    if us is None:
        raise InvalidArgument(
            f"{option} must be milliseconds since 1970, ISO-8601 with a zone such as 2013-01-01T10:00:00Z, or a relative time such as '-10 minutes', not {short_repr(text)}"
        )
    return us
