"""Describes a partition's segments for users."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from jjq.format.codec import NO_TS
from jjq.model import Segment, SegmentInfo
from jjq.storage.contracts import SegmentSource

_STATES = {"arrows": "rolled", "arrow": "sealed"}


def describe(
    topic: str, source: SegmentSource, partition: int, segments: Sequence[Segment], active: str | None
) -> Iterator[SegmentInfo]:
    ids = [None, *(each.uuid for each in segments), None]
    for i, each in enumerate(segments):
        yield SegmentInfo(
            topic=topic,
            partition=partition,
            id=each.uuid,
            state="active" if each.uuid == active else _STATES.get(each.kind, each.kind),
            start=each.base,
            end=each.end,
            rows=each.rows,
            bytes=each.length,
            min_timestamp=each.min_ts if each.min_ts != NO_TS and each.rows else None,
            max_timestamp=each.max_ts if each.max_ts != NO_TS and each.rows else None,
            appended_at=each.appended_at,
            checksum=f"crc32c:{each.crc:08x}",
            schema_version=each.schema_version,
            previous=ids[i],
            next=ids[i + 2],
            **source.locate(partition, each)._asdict(),
        )
