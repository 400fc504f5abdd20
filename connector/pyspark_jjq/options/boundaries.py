"""Parsing of the options that bound a read, such as startingOffsets and endingTimestamp."""

import ast
import functools
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from jjq.base.clock import parse_instant
from jjq.config import MAX_PARTITIONS
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.options.values import LONG_MAX, json_object, parse_long, short_json, suggest_name


@dataclass(frozen=True, slots=True)
class Edge:
    """An end of a topic: `earliest` or `latest`."""

    word: str


@dataclass(frozen=True, slots=True)
class Instant:
    """A point in time as written. It is resolved on use, because it may be relative to now."""

    text: str
    is_inclusive: bool = False  # an end that includes its own microsecond

    def at_us(self, now: int | None = None) -> int:
        """Microseconds since the epoch. A relative time counts from `now`, by default on the local clock."""
        return _instant_us(self.text, "the time", now) + int(self.is_inclusive)


@dataclass(frozen=True, slots=True)
class OffsetsByTopic:
    """Offsets by topic and partition (-2 earliest, -1 latest), or an edge for a whole topic."""

    topics: Mapping[str, Edge | Mapping[int, int]]
    progress_report: Mapping[str, Any] | None = None  # the stream's offsets that these came from, with IDs and lineages


@dataclass(frozen=True, slots=True)
class TimesByTopic:
    """Microseconds since the epoch by topic and partition."""

    topics: Mapping[str, Mapping[int, int]]


@dataclass(frozen=True, slots=True)
class Version:
    """The first version of a stream or change feed, or the last of a feed. Both are inclusive."""

    number: int
    is_end: bool


type Boundary = Edge | Instant | OffsetsByTopic | TimesByTopic | Version
EARLIEST = Edge("earliest")
LATEST = Edge("latest")


def parse_boundary(options: Mapping[str, str], side: str, selection: Selection) -> Boundary | None:
    """Parse where a read starts or ends. `side` is "starting" or "ending".

    As in Kafka's source, a timestamp takes precedence over timestamps by partition, and those over offsets.
    """
    time_option = f"{side}Timestamp"
    partition_times_option = f"{side}OffsetsByTimestamp"
    offsets_option = f"{side}Offsets"
    if f"{side}version" in options:
        return _parse_version(options, side, selection, (time_option, partition_times_option, offsets_option))
    if (text := options.get(time_option.lower())) is not None:
        _instant_us(text, time_option)
        return Instant(text)
    if (text := options.get(partition_times_option.lower())) is not None:
        return _parse_times_by_topic(text, partition_times_option, selection)
    if (text := options.get(offsets_option.lower())) is not None:
        return parse_offsets(text, offsets_option, selection)
    return None


def with_feed_bound(ending: Boundary | None, *, change_feed: bool, is_inclusive: bool) -> Instant:
    """Apply the option endingBoundInclusive to a read's end. Raises InvalidArgument unless that is a feed's time."""
    if not (change_feed and isinstance(ending, Instant)):
        raise InvalidArgument(
            "endingBoundInclusive is for a read with readChangeFeed and endingTimestamp; set those, or remove it",
            option="endingBoundInclusive",
        )
    return Instant(ending.text, is_inclusive)


def is_absolute_time(boundary: Boundary | None) -> bool:
    """Return whether a boundary is a single time that does not depend on the clock."""
    return isinstance(boundary, Instant) and boundary.at_us(now=0) == boundary.at_us(now=1)


def _parse_version(
    options: Mapping[str, str], side: str, selection: Selection, conflicting_options: Sequence[str]
) -> Edge | Version:
    """Parse startingVersion or endingVersion. `side` is "starting" or "ending"."""
    option = f"{side}Version"
    text = options[f"{side}version"]
    if side == "ending" and options.get("readchangefeed", "").lower() != "true":
        raise InvalidArgument(f"{option} is for a change feed; set readChangeFeed to true, or remove it", option=option)
    if len(selection.names) != 1:
        raise InvalidArgument(f"{option} is a version of one topic; read that topic by its name", option=option)
    for other_option in conflicting_options:
        if other_option.lower() in options:
            raise InvalidArgument(f"{option} cannot be combined with {other_option}; remove one of them", option=option)
    if _parse_edge(text) == LATEST:
        return LATEST
    if (version := parse_long(text)) is None:
        raise InvalidArgument(
            f"{option} must be a number from `jjq topic versions` or latest, not {short_repr(text)}", option=option
        )
    return Version(version, side == "ending")


def parse_offsets(text: str, option: str, selection: Selection) -> Edge | OffsetsByTopic:
    """Parse `earliest`, `latest`, or JSON such as `{"t":{"0":23,"1":-1}}` or `{"t":"earliest"}`.

    The offsets in a stream's progress report are accepted too. The partitions are checked later, when the topic is known.
    """
    if (edge := _parse_edge(text)) is not None:
        if option.startswith("ending") and edge == EARLIEST:
            raise InvalidArgument(
                f"{option} cannot be earliest: nothing would be read; leave it out to read to the end"
            )
        return edge
    text, report = _convert_report(text, option, selection)
    example = '{"flights":{"0":23,"1":-1}}'
    by_topic: dict[str, Edge | Mapping[int, int]] = {}
    for topic, topic_offsets in json_object(text, option, f"earliest, latest or JSON such as {example}").items():
        if isinstance(topic_offsets, str) and (edge := _parse_edge(topic_offsets)) is not None:
            by_topic[topic] = edge
        elif isinstance(topic_offsets, dict):
            by_topic[topic] = _parse_by_partition(
                topic_offsets, option, functools.partial(_parse_offset, option=option, topic=topic)
            )
        else:
            raise InvalidArgument(
                f"{option}: invalid value {short_json(topic_offsets)} for topic {topic!r}; example: {example}"
            )
        if option.startswith("ending") and _asks_earliest(by_topic[topic]):
            raise InvalidArgument(f"{option} cannot be earliest (-2) for topic {topic!r}; use an offset or latest")
    _check_topics(by_topic, option, selection)
    return OffsetsByTopic(by_topic, report)


def _convert_report(text: str, option: str, selection: Selection) -> tuple[str, Mapping[str, Any] | None]:
    """If `text` has the offsets of a stream's progress report, return them as Kafka's JSON, with the parsed report.

    Any other text is returned unchanged, with None.
    """
    try:
        # PySpark 4.0 gives a dict's repr.
        report = ast.literal_eval(text) if text.startswith("{'") else json.loads(text)
        topics = {name: topic for name, topic in report["topics"].items() if not topic.get("gone")}
        for name in report.get("unselected", ()):
            if not selection.selects(name):
                topics.pop(name, None)
        kafka_offsets = {
            name: {p: position[0] for p, position in topic.items() if p.isdigit()} for name, topic in topics.items()
        }
        kafka_json = json.dumps(kafka_offsets)
    except ValueError, TypeError, LookupError, AttributeError, SyntaxError, RecursionError, MemoryError:
        return text, None
    if "backlog" in report:
        raise InvalidArgument(
            f"{option}: eventTimeOrder was reading a backlog at this point, so no offsets divide the read records from "
            'the others; use a progress report without "backlog"'
        )
    return kafka_json, report


def names_earliest(boundary: Boundary) -> bool:
    """Return whether a boundary is the earliest offset in any partition."""
    if isinstance(boundary, OffsetsByTopic):
        return any(map(_asks_earliest, boundary.topics.values()))
    return boundary == EARLIEST


def _asks_earliest(topic_offsets: Edge | Mapping[int, int]) -> bool:
    return topic_offsets == EARLIEST if isinstance(topic_offsets, Edge) else -2 in topic_offsets.values()


def _parse_times_by_topic(text: str, option: str, selection: Selection) -> TimesByTopic:
    example = '{"flights":{"0":1357034400000}}'
    by_topic: dict[str, Mapping[int, int]] = {}
    for topic, topic_times in json_object(text, option, f"JSON such as {example}").items():
        if not isinstance(topic_times, dict):
            raise InvalidArgument(
                f"{option}: invalid value {short_json(topic_times)} for topic {topic!r}; example: {example}"
            )
        by_topic[topic] = _parse_by_partition(
            topic_times, option, lambda ms: _instant_us(_milliseconds(ms, option, example), option)
        )
    _check_topics(by_topic, option, selection)
    return TimesByTopic(by_topic)


def _milliseconds(ms: object, option: str, example: str) -> str:
    if isinstance(ms, bool) or not isinstance(ms, int):
        raise InvalidArgument(f"{option} takes epoch milliseconds as numbers, as in {example}, not {short_json(ms)}")
    return str(ms)


def _check_topics(by_topic: Mapping[str, object], option: str, selection: Selection) -> None:
    """Raise InvalidArgument if an option names a topic that is not read, or omits a topic that is read by name.

    The topics that a pattern matches are checked later, by `read.ranges.check_topics`.
    """
    for topic in by_topic:
        if not selection.selects(topic):
            hint = (
                f"the source reads {selection}"
                if selection.pattern is not None
                else suggest_name(topic, selection.names)
            )
            raise InvalidArgument(f"{option} names topic {topic!r}, which is not read; {hint}")
    missing_topics = [topic for topic in selection.names if topic not in by_topic]
    if missing_topics:
        raise InvalidArgument(f"{option} must name every topic that is read; missing: {', '.join(missing_topics)}")


def _parse_edge(text: str) -> Edge | None:
    word = text.strip().lower()
    return Edge(word) if word in ("earliest", "latest") else None


def _parse_by_partition(
    json_by_partition: Mapping[str, Any], option: str, parse_value: Callable[[Any], int]
) -> dict[int, int]:
    parsed_by_partition: dict[int, int] = {}
    for text, json_value in json_by_partition.items():
        partition = _parse_partition(text, option)
        if partition in parsed_by_partition:  # `0` and `00`; the JSON parser has already rejected identical keys
            raise InvalidArgument(f"{option} names partition {partition} twice")
        parsed_by_partition[partition] = parse_value(json_value)
    return parsed_by_partition


def _parse_partition(text: str, option: str) -> int:
    partition = parse_long(text)
    if partition is None or partition >= MAX_PARTITIONS:
        raise InvalidArgument(
            f"{option}: a partition must be a quoted number from 0 to {MAX_PARTITIONS - 1}, not {short_repr(text)}"
        )
    return partition


def _parse_offset(value: object, option: str, topic: str) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not -2 <= value <= LONG_MAX:
        raise InvalidArgument(
            f"{option}: an offset of topic {topic!r} must be a whole number from 0, -1 for latest or -2 for earliest, not {short_json(value)}"
        )
    return value


# March 1973 to the year 5138 in milliseconds. A number outside this range probably has another unit.
_MS_LOW = 10**11
_MS_HIGH = 10**14


def _instant_us(text: str, option: str, now: int | None = None) -> int:
    """Convert epoch milliseconds, ISO-8601 with a zone, or a relative time to epoch microseconds."""
    digits = text.removeprefix("-")
    if digits.isascii() and digits.isdigit():
        ms = parse_long(text)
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
