"""The stream offsets that Spark stores in its checkpoint.

The format is `{"v":1,"topics":{"flights":{"id":"6f…","0":[1200,0],"1":[990,0]}}}`: each partition's next offset and
lineage. Spark compares offsets as JSON text, so topics and partitions are sorted. A missing partition keeps its entry,
or it would be read from 0 if it returned. A deleted topic gets `"gone":true` so that it is reported only once.
With skipChangeCommits, a topic also has `"version"`: the stream has passed the replacements up to that version.
A change feed has that only while it reads a replaced topic.

A micro-batch's end may also have `"since":{…}`: the start of each partition that the previous offsets lack (all of
them, in the first micro-batch). Spark does not store the initial offsets. It asks again when it repeats the first
micro-batch after a restart, and by then "latest", "earliest" and relative times have moved.
If a topic has another ID in `"since"`, the micro-batch takes a change feed across a swap; see `feed_corrections`.

On Spark 4.0 and 4.1, the first end of a run is chosen without knowing whether the query is new. It has `"initial"`
instead of `"since"`: the offsets at which a new query would start, or null if they could not be resolved.

While eventTimeOrder reads a backlog, the offsets have version 2 and `"backlog":{"column":"at","time":…,"until":{…}}`.
The stream has then read all records before `topics`, and those before `until` whose time is null or below `time`.
If any topics had been redacted when the backlog was fixed, its `"redacted"` has their last redaction times by topic ID.

The end of a large micro-batch also has its `"tasks"`; see `stream_tasks`.
An end that keeps the positions of topics which the source no longer reads has their names in `"unselected"`.
A plain stream records its option as `"starting_version"`, so that a restart can tell whether that has changed.
With subscribePattern, offsets have the `"pattern"`, and with assign the `"assigned"` partitions. Only the lag uses those,
and the `"feed":true` of a change feed.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from jjq.config import MAX_PARTITIONS
from jjq.history.stretches import StreamPosition, TopicPositions
from pyspark_jjq.options.values import LONG_MAX, parse_long

VERSION = 1
BACKLOG_VERSION = 2
INITIAL = "initial"


@dataclass(frozen=True, slots=True)
class Backlog:
    """The fixed end of a backlog that is read in order of time, and the first time that is still unread."""

    column: str
    time: int
    until: Mapping[str, TopicPositions]
    redaction_times: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class StreamOffsets:
    """A stream's positions by topic name. Comparisons ignore `since`."""

    topics: Mapping[str, TopicPositions]
    since: Mapping[str, TopicPositions] = field(default_factory=dict, compare=False)
    backlog: Backlog | None = None

    @property
    def crossed_names(self) -> set[str]:
        """The topics whose swap is read by the micro-batch that ends here."""
        return {name for name, topic in self.topics.items() if self.since.get(name, topic).id != topic.id}

    def with_topic_names(self, names: Mapping[str, str]) -> StreamOffsets:
        """Return the offsets under the names that `names` has for their topic IDs."""
        backlog = self.backlog
        if backlog is not None:
            backlog = replace(backlog, until=_rename_topics(backlog.until, names))
        return StreamOffsets(_rename_topics(self.topics, names), _rename_topics(self.since, names), backlog)

    def to_json(self) -> dict[str, Any]:
        """Return the checkpoint form. Equal positions always serialise to the same text."""
        since = {"since": _to_json(self.since)} if self.since else {}
        offsets_json = {"v": VERSION, "topics": _to_json(self.topics), **since}
        if self.backlog is None:
            return offsets_json
        backlog = {"column": self.backlog.column, "time": self.backlog.time, "until": _to_json(self.backlog.until)}
        if self.backlog.redaction_times:
            backlog["redacted"] = dict(sorted(self.backlog.redaction_times.items()))
        return offsets_json | {"v": BACKLOG_VERSION, "backlog": backlog}

    @classmethod
    def from_json(cls, value: object) -> StreamOffsets:
        """Parse checkpoint offsets. Raises InvalidArgument if they are malformed or from a later release of jjq."""
        if not isinstance(value, dict):
            raise InvalidArgument(_invalid_offsets(value))
        version = value.get("v")
        if type(version) is int and version > BACKLOG_VERSION:
            raise InvalidArgument(
                f"the checkpoint's offsets have version {version}, and this jjq reads up to {BACKLOG_VERSION}: "
                "they were written by a newer version of jjq; upgrade jjq"
            )
        if type(version) is not int or version < VERSION:
            raise InvalidArgument(_invalid_offsets(value))
        try:
            backlog = _parse_backlog(value["backlog"]) if version == BACKLOG_VERSION else None
            return cls(_parse_topics(value["topics"]), _parse_topics(value.get("since", {})), backlog)
        except KeyError, TypeError, ValueError, AttributeError:
            raise InvalidArgument(_invalid_offsets(value)) from None


def select_partitions(positions: TopicPositions, partitions: Collection[int] | None) -> TopicPositions:
    """Keep only the positions of these partitions, or all of them for None."""
    if partitions is None:
        return positions
    return replace(
        positions, partitions={p: position for p, position in positions.partitions.items() if p in partitions}
    )


def _rename_topics(topics: Mapping[str, TopicPositions], names: Mapping[str, str]) -> dict[str, TopicPositions]:
    """Return the positions under the current names of their topics.

    Releases before 0.6 could list a topic under two names. The entry under its current name is then the right one.
    """
    unrenamed_topics = {name: topic for name, topic in topics.items() if names.get(topic.id, name) == name}
    unrenamed_ids = {topic.id for topic in unrenamed_topics.values()}
    live_last = sorted(topics.values(), key=lambda topic: not topic.is_gone)
    return unrenamed_topics | {names[topic.id]: topic for topic in live_last if topic.id not in unrenamed_ids}


def _parse_backlog(value: Any) -> Backlog:
    time = value["time"]
    if type(time) is not int or abs(time) > LONG_MAX:
        raise ValueError(time)
    redaction_times = value.get("redacted", {})
    if not all(type(time_us) is int for time_us in redaction_times.values()):
        raise ValueError(redaction_times)
    return Backlog(_parse_text(value["column"]), time, _parse_topics(value["until"]), redaction_times)


def _to_json(topics: Mapping[str, TopicPositions]) -> dict[str, Any]:
    topics_json = {}
    for name, topic in sorted(topics.items()):
        topic_json: dict[str, Any] = {"id": topic.id}
        if topic.is_gone:
            topic_json["gone"] = True
        if topic.version is not None:
            topic_json["version"] = topic.version
        for p, position in sorted(topic.partitions.items()):
            topic_json[str(p)] = [position.offset, position.lineage]
        topics_json[name] = topic_json
    return topics_json


def _parse_topics(value: Any) -> dict[str, TopicPositions]:
    return {_parse_text(name): _parse_topic(fields) for name, fields in value.items()}


def _parse_topic(fields: Mapping[str, Any]) -> TopicPositions:
    partitions = {
        _parse_partition(p): _parse_position(pair) for p, pair in fields.items() if p not in ("id", "gone", "version")
    }
    if fields.get("gone", True) is not True:
        raise TypeError("gone")
    if type(fields.get("version", 0)) is not int:
        raise TypeError("version")
    return TopicPositions(
        _parse_text(fields["id"]), partitions, is_gone="gone" in fields, version=fields.get("version")
    )


def _parse_text(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(value)
    value.encode()  # rejects lone surrogates, which JSON allows but the catalog and error messages do not
    return value


def _parse_partition(text: str) -> int:
    """Accept only the canonical spelling, so that two keys cannot silently name the same partition."""
    partition = parse_long(text)
    if partition is None or partition >= MAX_PARTITIONS or str(partition) != text:
        raise ValueError(text)
    return partition


def _parse_position(pair: Any) -> StreamPosition:
    offset, lineage = pair
    if not all(type(value) is int and 0 <= value <= LONG_MAX for value in (offset, lineage)):
        raise ValueError(pair)
    return StreamPosition(offset, lineage)


def _invalid_offsets(value: object) -> str:
    return (
        f"invalid jjq offsets: {short_repr(value)}; the checkpoint may belong to another source. "
        "Use one checkpoint per query, or start with a new one"
    )
