"""Describes a partition's segments for users."""

from collections.abc import Iterator, Sequence

from jjq.format.codec import NO_TS
from jjq.model import Segment, SegmentInfo
from jjq.storage.contracts import SegmentSource

_STATES = {"arrows": "rolled", "arrow": "sealed"}


def describe_segments(
    topic: str, source: SegmentSource, partition: int, segments: Sequence[Segment], active_id: str | None
) -> Iterator[SegmentInfo]:
    ids = [None, *(segment.uuid for segment in segments), None]
    for i, segment in enumerate(segments):
        yield SegmentInfo(
            topic=topic,
            partition=partition,
            id=segment.uuid,
            state="active" if segment.uuid == active_id else _STATES.get(segment.kind, segment.kind),
            start=segment.base,
            end=segment.end,
            rows=segment.rows,
            bytes=segment.length,
            min_timestamp=segment.min_ts if segment.min_ts != NO_TS and segment.rows else None,
            max_timestamp=segment.max_ts if segment.max_ts != NO_TS and segment.rows else None,
            appended_at=segment.appended_at,
            checksum=f"crc32c:{segment.crc:08x}",
            schema_version=segment.schema_version,
            previous=ids[i],
            next=ids[i + 2],
            **source.locate(partition, segment)._asdict(),
        )
