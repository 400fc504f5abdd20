"""The encoding of JSON metadata files, which carry a checksum."""

import json
from typing import Any

from jjq.format.codec import crc32c

_CHECKSUM = "crc32c"


def to_json(body: dict[str, Any], indent: int | None = 1) -> bytes:
    """Encodes a metadata file with a checksum, since a flipped bit in a number would still be valid JSON."""
    json_body = json.loads(json.dumps(body))  # convert keys to strings, so that they sort as they do after reading
    return json.dumps(json_body | {_CHECKSUM: _checksum(json_body)}, indent=indent, sort_keys=True).encode()


def _checksum(body: dict[str, Any]) -> str:
    return f"{crc32c(json.dumps(body, sort_keys=True).encode()):08x}"


def from_json(data: bytes, *, require_checksum: bool = False) -> dict[str, Any] | None:
    """Decodes a metadata file. Returns None if it is damaged."""
    try:
        body = json.loads(data)
    except ValueError, RecursionError:
        return None
    # A missing checksum reads as None, which is accepted, or as "", which never matches.
    if not isinstance(body, dict) or body.pop(_CHECKSUM, "" if require_checksum else None) not in (
        None,
        _checksum(body),
    ):
        return None
    return body
