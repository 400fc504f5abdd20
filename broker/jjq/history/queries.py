"""What a streaming query commits with the rows of each micro-batch: its name, its topics and its sources' offsets."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from jjq.history.stretches import StreamPosition, TopicPositions


@dataclass(frozen=True, slots=True)
class WrittenTopic:
    """A topic, with the name and ID that it had at the commit. Its `origin` outlasts renames and corrections."""

    name: str
    id: str
    origin: str


@dataclass(frozen=True, slots=True)
class ReadTopic:
    """A topic that a query reads, with the next offset of each partition. It may be in another store."""

    name: str
    id: str
    offsets: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class QueryInfo:
    """A streaming query as of its last commit.

    `source_offsets` has the JSON at which each source ended, as `startingOffsets` takes it. It is empty if the sink could
    not read the checkpoint. `dead_letters` counts all the rows that the writer has sent to a dead-letter topic.
    """

    name: str | None = None
    application: str | None = None
    application_id: str | None = None
    source_offsets: tuple[str, ...] = ()
    targets: tuple[WrittenTopic, ...] = ()
    dead_letter: WrittenTopic | None = None
    dead_letters: int = 0

    @property
    def sources(self) -> list[ReadTopic]:
        """The topics of the query's jjq sources. A topic that two sources read is listed twice."""
        return [*(topics_in(offsets) or ()) for offsets in self.source_offsets]

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> QueryInfo:
        """Build an instance from the output of `asdict`. Raises LookupError or TypeError if that is malformed.

        Fields that later releases add are ignored.
        """
        dead_letter = None
        if values["dead_letter"] is not None:
            dead_letter = _parse_written_topic(values["dead_letter"])
        return cls(
            name=_check_optional(values["name"], str),
            application=_check_optional(values["application"], str),
            application_id=_check_optional(values["application_id"], str),
            source_offsets=_check_strings(values["source_offsets"]),
            targets=tuple(_parse_written_topic(topic) for topic in values["targets"]),
            dead_letter=dead_letter,
            dead_letters=_check_type(values["dead_letters"], int),
        )


@dataclass(frozen=True, slots=True)
class QueryRecord:
    """A query's description, with what the store needs in order to tell it from a copy or a successor.

    A sink describes one micro-batch, and `engine/write/query_writers.py` adds what the earlier ones have recorded.
    """

    info: QueryInfo
    is_sink: bool = False  # the commit is the micro-batch's whole output, and not one write in foreachBatch
    checkpoint: str = ""  # a digest of its location, if that is known
    has_state: bool = False
    resumed_at: tuple[str, ...] = ()  # in a first micro-batch: the source offsets that it took from the writer
    first_batch: int = 0  # the writer's number for this query's micro-batch 0
    is_to_table: bool = False  # the sink is a table of the catalog, and not format("jjq")
    started_at: int = 0  # the time of this query's first commit as this writer
    is_complete: bool = False  # each micro-batch replaces all rows
    has_resume_writer: bool = False
    subscribers: tuple[str, ...] = ()  # those of the sources; the store keeps the ones that the writer owns
    target_version: int | None = None  # the last version of the query's only target before this commit
    former_writer: str = ""  # the writer that the query had before its writerId changed
    changed_target: str = ""  # set by a rebuild of the catalog: a target that may have been restored since
    start_offsets: tuple[str, ...] = ()  # in a first micro-batch: where the starting options made each source begin
    knows_partitioning: bool = False  # a format("jjq") sink has no partitionBy, or its table declares those columns
    denied_subscribers: tuple[str, ...] = ()  # those of the sources that belong to another job
    partition_columns: tuple[str, ...] = ()  # the sink's partitionBy, whether or not its table declares them

    @property
    def has_unknown_partitioning(self) -> bool:
        """Whether the table may lack the sink's partitionBy."""
        return self.is_sink and not self.is_to_table and not self.knows_partitioning

    @property
    def can_resume(self) -> bool:
        """Whether resumeWriter can continue after this commit."""
        offsets = self.info.source_offsets
        reads_only_jjq = bool(offsets) and all(topics_in(line) is not None for line in offsets)
        return reads_only_jjq and self.is_sink and not self.has_state

    @property
    def may_be_rewound(self) -> bool:
        """Whether a rewind may need this commit, for as long as its target lists the version."""
        has_position = bool(self.info.source_offsets and self.info.targets) and self.target_version is not None
        return has_position and self.is_sink and not self.has_state

    def to_text(self) -> str:
        """Return printable JSON without spaces."""
        return json.dumps(asdict(self), separators=(",", ":")).replace(" ", "\\u0020")

    @classmethod
    def from_text(cls, text: str) -> QueryRecord | None:
        """Parse the output of `to_text`. Return None for any other text, since clients may put anything in a run ID."""
        try:
            values = json.loads(text)
            return cls(
                info=QueryInfo.from_dict(values["info"]),
                is_sink=_check_type(values["is_sink"], bool),
                checkpoint=_check_type(values["checkpoint"], str),
                has_state=_check_type(values["has_state"], bool),
                resumed_at=_check_strings(values["resumed_at"]),
                first_batch=_check_type(values["first_batch"], int),
                started_at=_check_type(values.get("started_at", 0), int),
                is_complete=_check_type(values.get("is_complete", False), bool),
                has_resume_writer=_check_type(values.get("has_resume_writer", False), bool),
                subscribers=_check_strings(values.get("subscribers", ())),
                target_version=_check_optional(values.get("target_version"), int),
                former_writer=_check_type(values.get("former_writer", ""), str),
                changed_target=_check_type(values.get("changed_target", ""), str),
                start_offsets=_check_strings(values.get("start_offsets", ())),
                is_to_table=_check_type(values.get("is_to_table", False), bool),
                knows_partitioning=_check_type(values.get("knows_partitioning", False), bool),
                denied_subscribers=_check_strings(values.get("denied_subscribers", ())),
                partition_columns=_check_strings(values.get("partition_columns", ())),
            )
        except ValueError, LookupError, TypeError, RecursionError:
            return None


def topics_in(source_offsets: str) -> list[ReadTopic] | None:
    """Return the topics in one source's offsets, except deleted ones. Returns None unless it is a jjq source."""
    try:
        document = json.loads(source_offsets)
        _check_type(document["v"], int)
        return [_parse_read_topic(name, topic) for name, topic in document["topics"].items() if not topic.get("gone")]
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return None


def unselected_topics_in(source_offsets: str) -> tuple[str, ...]:
    """Return the names of the topics whose positions a source keeps, although it no longer reads them."""
    try:
        return _check_strings(json.loads(source_offsets)["unselected"])
    except ValueError, LookupError, TypeError, RecursionError:
        return ()


def feed_positions_in(source_offsets: str) -> dict[str, TopicPositions]:
    """Return a source's positions by topic name if it reads a change feed, and otherwise nothing."""
    try:
        document = json.loads(source_offsets)
        if document["feed"] is not True:
            return {}
        return {name: _parse_positions(topic) for name, topic in document["topics"].items() if not topic.get("gone")}
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return {}


def skipping_positions_in(source_offsets: str) -> dict[str, TopicPositions]:
    """Return a source's positions by topic name if it has skipChangeCommits, and otherwise nothing."""
    try:
        document = json.loads(source_offsets)
        if document.get("feed") is True:
            return {}
        return {name: _parse_positions(topic) for name, topic in document["topics"].items() if "version" in topic}
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return {}


def _parse_positions(values: Mapping[str, Any]) -> TopicPositions:
    positions = {}
    for key, position in values.items():
        if key.isdigit():
            offset, lineage = position
            positions[int(key)] = StreamPosition(_check_type(offset, int), _check_type(lineage, int))
    version = _check_optional(values.get("version"), int)
    return TopicPositions(_check_type(values["id"], str), positions, version=version)


def _parse_read_topic(name: str, values: Mapping[str, Any]) -> ReadTopic:
    offsets = {}
    for key, position in values.items():
        if key.isdigit():
            offset, _lineage = position
            offsets[int(key)] = _check_type(offset, int)
    return ReadTopic(_check_type(name, str), _check_type(values["id"], str), offsets)


def _parse_written_topic(values: Mapping[str, Any]) -> WrittenTopic:
    return WrittenTopic(
        _check_type(values["name"], str), _check_type(values["id"], str), _check_type(values["origin"], str)
    )


def _check_strings(values: Any) -> tuple[str, ...]:
    return tuple(_check_type(value, str) for value in values)


def _check_optional[Value](value: object, kind: type[Value]) -> Value | None:
    if value is None:
        return None
    return _check_type(value, kind)


def _check_type[Value](value: object, kind: type[Value]) -> Value:
    if not isinstance(value, kind):
        raise TypeError(value)
    if isinstance(value, str):
        value.encode()  # JSON allows lone surrogates, which no listing could print
    return value
