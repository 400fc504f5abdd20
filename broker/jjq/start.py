"""Parsing of start and end positions, and their resolution to offsets."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import Enum

from jjq.base.checks import short_repr
from jjq.base.clock import guess_instant, parse_instant, to_us
from jjq.errors import InvalidArgument, OffsetOutOfRange
from jjq.model import PartitionOffsets

type Time = datetime | str  # an aware datetime, ISO-8601 with a zone, or text such as `-10 minutes`
# An offset, `-N` for the last records, `earliest`, `latest` or a time: either for all partitions, or by partition.
# A mapping's values are checked only when it is used, because mypy infers `object` for a mix of offsets and words.
type ReadPosition = int | Time | Mapping[int, object]


class Edge(Enum):
    EARLIEST = "earliest"
    LATEST = "latest"


@dataclass(frozen=True, slots=True)
class Last:
    """The last `count` records of each partition."""

    count: int


@dataclass(frozen=True, slots=True)
class At:
    """The first record with a timestamp of at least `us` microseconds."""

    us: int


type ParsedPosition = Edge | Last | At | int
_WORDS = {"earliest": Edge.EARLIEST, "beginning": Edge.EARLIEST, "latest": Edge.LATEST, "end": Edge.LATEST}
_HELP = (
    "use an offset (0, 1, ...), a negative number for the last records, 'earliest', 'latest', "
    "an ISO-8601 time with a zone ('2013-01-01T10:00:00Z') or '-10 minutes'"
)


def parse(value: object, what: str = "start", now: int | None = None) -> ParsedPosition:
    """Parse the position for one partition. A relative time counts from `now`. Raises InvalidArgument."""
    if isinstance(value, bool) or value is None:
        raise InvalidArgument(f"{what} cannot be {short_repr(value)}; {_HELP}")
    if isinstance(value, int):
        if value >= 1 << 63 or value < -(1 << 63):
            raise InvalidArgument(f"{what} {short_repr(value)} is not a valid offset: it does not fit 64 bits")
        return value if value >= 0 else Last(-value)
    if isinstance(value, datetime):
        return At(to_us(value))
    if isinstance(value, str):
        if (word := _WORDS.get(value.strip().lower())) is not None:
            return word
        if (instant := parse_instant(value, now)) is not None:
            return At(instant)
        raise InvalidArgument(f"{what} {short_repr(value)} is not understood; {_HELP}")
    raise InvalidArgument(f"{what} cannot be {type(value).__name__}; {_HELP}, or a datetime with a zone")


def parse_for(value: object, partitions: int, what: str = "start", now: int | None = None) -> dict[int, ParsedPosition]:
    """Parse one position for all partitions, or a mapping by partition. Unnamed partitions are left out."""
    if not isinstance(value, Mapping):
        return dict.fromkeys(range(partitions), parse(value, what, now))
    positions: dict[int, ParsedPosition] = {}
    for partition, position in value.items():
        if isinstance(partition, bool) or not isinstance(partition, int) or not 0 <= partition < partitions:
            raise InvalidArgument(
                f"{what} names partition {short_repr(partition)}; the topic has 0 to {partitions - 1}"
            )
        positions[partition] = parse(position, f"{what} of partition {partition}", now)
    return positions


def check_order(start: object, end: object, partitions: int, chosen: Iterable[int]) -> None:
    """Raise InvalidArgument if the end precedes the start in every chosen partition, whatever the topic holds.

    A reversal in only some partitions is valid: `end` may be saved offsets that the reader has since passed there.
    """
    start_positions = parse_for(start, partitions)
    end_positions = parse_for(end, partitions, "end")
    ranges = [(start_positions.get(partition), end_positions.get(partition)) for partition in chosen]
    if ranges and all(_is_reversed(*bounds) for bounds in ranges):
        first, last = ranges[0]
        raise InvalidArgument(f"the end, {_format_position(last)}, is before the start, {_format_position(first)}")


def _is_reversed(start: ParsedPosition | None, end: ParsedPosition | None) -> bool:
    if isinstance(start, int) and isinstance(end, int):
        return end < start
    return start is Edge.LATEST and end is Edge.EARLIEST


def _format_position(position: ParsedPosition | None) -> str:
    return repr(position.value) if isinstance(position, Edge) else str(position)


def offset_of(
    start: ParsedPosition, bounds: PartitionOffsets, topic: str, seek: Callable[[int], int | None], closed: bool
) -> int:
    """Resolve a position to an offset within `bounds`, using `seek` for times.

    An offset beyond the end is clamped if `closed` is true, and raises OffsetOutOfRange otherwise.
    """
    if start is Edge.EARLIEST:
        return bounds.start
    if start is Edge.LATEST:
        return bounds.end
    if isinstance(start, Last):
        return max(bounds.start, bounds.end - start.count)
    if isinstance(start, At):
        offset = seek(start.us)
        return bounds.end if offset is None else offset
    if start > bounds.end and not closed:
        instant = guess_instant(start)
        hint = "" if instant is None else f"; numbers are offsets, so write a time as {instant!r}"
        raise OffsetOutOfRange(
            f"offset {start} is beyond the end of partition {bounds.partition} of topic {topic!r}, which holds "
            f"[{bounds.start}, {bounds.end}){hint}"
        )
    return min(start, bounds.end)
