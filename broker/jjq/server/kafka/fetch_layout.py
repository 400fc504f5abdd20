"""The positions of the fields that a live fetch reads and writes without the general codec. `apis.py` defines them."""

import functools
import struct
from typing import NamedTuple

_CLIENT_ID = struct.Struct(">8xh")  # its length, after the API key, version and correlation ID
_OFFSET = struct.Struct(">q")
# The first versions that have the log's start offset, fetch sessions, leader epochs and a preferred replica.
_START_FROM = 5
_SESSIONS_FROM = 7
_EPOCHS_FROM = 9
_REPLICA_FROM = 11
# The partition, no error, the high watermark, the last stable offset, any start offset, no aborted transactions, any
# preferred replica and the length of the records.
_HEAD_WITHOUT_START = struct.Struct(">i2xqq4xi")
_HEAD_WITH_START = struct.Struct(">i2xqqq4xi")
_HEAD_WITH_REPLICA = struct.Struct(">i2xqqq4xii")
_NO_REPLICA = -1


class FetchLayout(NamedTuple):
    """One version of Fetch. A query is a partition's entry in a request."""

    version: int
    settings_size: int  # of the fields between the client ID and the topics
    query_size: int
    offset_at: int  # in a query
    response_head: bytes  # the fields between the correlation ID and the topics

    def topics_at(self, frame: bytes) -> int:
        """Return the position of a valid request's array of topics."""
        client_id_size: int = _CLIENT_ID.unpack_from(frame)[0]
        return _CLIENT_ID.size + max(client_id_size, 0) + self.settings_size

    def with_offset(self, query: bytes, offset: int) -> bytes:
        return query[: self.offset_at] + _OFFSET.pack(offset) + query[self.offset_at + _OFFSET.size :]

    def encode_partition_head(self, partition: int, start: int, end: int, record_bytes: int) -> bytes:
        if self.version >= _REPLICA_FROM:
            return _HEAD_WITH_REPLICA.pack(partition, end, end, start, _NO_REPLICA, record_bytes)
        if self.version >= _START_FROM:
            return _HEAD_WITH_START.pack(partition, end, end, start, record_bytes)
        return _HEAD_WITHOUT_START.pack(partition, end, end, record_bytes)


@functools.cache
def layout_of(version: int) -> FetchLayout:
    has_sessions = version >= _SESSIONS_FROM
    offset_at = 8 if version >= _EPOCHS_FROM else 4
    query_size = offset_at + (20 if version >= _START_FROM else 12)
    return FetchLayout(version, 25 if has_sessions else 17, query_size, offset_at, bytes(10 if has_sessions else 4))
