"""Decodes requests and encodes responses."""

import functools
import struct
from typing import Any, NamedTuple

from jjq.server.kafka import fields
from jjq.server.kafka.apis import API_VERSIONS, APIS, FETCH, PRODUCE, Api
from jjq.server.kafka.codes import ProtocolError

__all__ = ["APIS", "FETCH", "PRODUCE"]

# Fields by their snake-case names, with lists of dicts for arrays; omitted ones get defaults. Bytes may be a list of
# chunks.
Reply = dict[str, Any]

_HEADER = struct.Struct(">hhih")  # API key, version, correlation ID, length of the client ID
_DECODE_ERRORS = (struct.error, IndexError, ValueError)
_read_subscription = fields.reader(fields.parse("version:int16 topics:[]string"), 0, False)
_read_owned_partitions = fields.reader(
    fields.parse("version:int16 topics:[]string user_data?:bytes owned:[topic:string partitions:[]int32]"), 0, False
)
_read_assignment = fields.reader(fields.parse("version:int16 topics:[topic:string partitions:[]int32]"), 0, False)


class Request(NamedTuple):
    """`body` has the message's fields as attributes. It is None for an ApiVersions request that is too new."""

    api: Api
    version: int
    correlation_id: int
    client_id: str
    body: Any


def api_of(frame: bytes) -> Api | None:
    return APIS.get(int.from_bytes(frame[:2]))


def decode(frame: bytes) -> Request:
    """Decode a request without its length prefix. Raises ProtocolError."""
    try:
        key, version, correlation_id, length = _HEADER.unpack_from(frame)
        api = APIS.get(key)
        if api is API_VERSIONS and version > api.max_version:
            return Request(API_VERSIONS, 0, correlation_id, "", None)
        if api is None or not api.min_version <= version <= api.max_version:
            raise ProtocolError(f"version {version} of API {key if api is None else api.name} is not supported")
        source = fields.FrameReader(frame, _HEADER.size)
        client_id = source.take(max(length, 0)).decode(errors="replace")
        if version >= api.first_flexible:
            source.skip_tags()
        return Request(api, version, correlation_id, client_id, _request_reader(api, version)(source))
    except _DECODE_ERRORS as error:
        raise ProtocolError(f"malformed request: {error}") from error


def encode(request: Request, reply: Reply) -> bytearray:
    """Encode the response to a request, with its length prefix."""
    api = request.api
    version = request.version
    # Reserve 8 bytes for the length and the correlation ID. A flexible header has a ninth byte for "no tagged fields".
    chunks = [bytes(9 if version >= api.first_flexible and api is not API_VERSIONS else 8)]
    _response_writer(api, version)(reply, chunks)
    frame = bytearray().join(chunks)
    struct.pack_into(">ii", frame, 0, len(frame) - 4, request.correlation_id)
    return frame


@functools.cache
def _request_reader(api: Api, version: int) -> fields.FieldReader:
    return fields.reader(api.request, version, version >= api.first_flexible)


@functools.cache
def _response_writer(api: Api, version: int) -> fields.FieldWriter:
    return fields.writer(api.response, version, version >= api.first_flexible)


def assigned_partitions(assignment: bytes) -> dict[str, list[int]]:
    """The partitions in a consumer's assignment, by topic. Only clients rely on it, so a malformed one has none."""
    try:
        return {
            topic.topic: sorted(topic.partitions)
            for topic in _read_assignment(fields.FrameReader(assignment, 0)).topics
        }
    except _DECODE_ERRORS:
        return {}


def owns_partitions(subscription: bytes) -> bool:
    """Whether a consumer's JoinGroup metadata lists partitions that it still holds. Version 0 has no such list."""
    try:
        return any(topic.partitions for topic in _read_owned_partitions(fields.FrameReader(subscription, 0)).owned)
    except _DECODE_ERRORS:
        return False


def subscribed_topics(subscription: bytes) -> frozenset[str]:
    """The topics in a consumer's JoinGroup metadata, which begins with a version and that list. Raises ValueError."""
    try:
        return frozenset(_read_subscription(fields.FrameReader(subscription, 0)).topics)
    except _DECODE_ERRORS as error:
        raise ValueError(f"malformed subscription: {error}") from error
