"""The mark of a sealed segment whose replaced records are placeholders; see `engine/maintenance/thinning.py`."""

from typing import NamedTuple

from jjq.errors import StoreError
from jjq.format import flatbuffers
from jjq.format.layout import FieldNumbers
from jjq.model import Segment

_KEY = b"jjq-thinned"  # in the footer's custom metadata
_TIMESTAMP_FIELD = 0


class Thinning(NamedTuple):
    distance: int  # from the segment's end to the offset by which all placeholders have been replaced
    records: int  # that are not placeholders

    @classmethod
    def from_footer(cls, footer: bytes) -> Thinning | None:
        text = flatbuffers.footer_metadata(footer).get(_KEY) if _KEY in footer else None
        return None if text is None else cls(*map(int, text.split()))

    def to_metadata(self) -> dict[bytes, bytes]:
        return {_KEY: b"%d %d" % self}

    def check_read(self, location: str, segment: Segment, columns: FieldNumbers | None, table_end: int) -> None:
        """Raise StoreError if a read could return a placeholder.

        It cannot if it takes only timestamps, or if it keeps only the latest record of each key up to an offset
        `table_end` at which no placeholder is left.
        """
        only_timestamps = columns is not None and all(column == _TIMESTAMP_FIELD for column in columns)
        if table_end < segment.end + self.distance and not only_timestamps:
            raise StoreError(
                f"{location}: offsets {segment.base} to {segment.end - 1} are being merged into a base on a full disk, "
                "and only the current table can be read from them; run `jjq maintain`, and if that lacks space, free "
                "more and run it again; if the topic has lost its history, first give it one",
                operation="read",
                path=location,
            )
