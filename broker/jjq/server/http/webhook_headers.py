"""Chooses the headers of a webhook's request that its record keeps.

A CloudEvent in binary mode has its attributes in `ce-*` headers and `Content-Type`, so those are always kept. The URL can
name others. No header may carry a credential into the topic, where every reader would see it.
"""

import base64
import re
from collections.abc import Callable, Collection, Sequence
from urllib.parse import unquote_to_bytes

from jjq.base.checks import short_repr
from jjq.server.auth.tokens import SECRET_PATTERN
from jjq.server.http.errors import RequestError

type HeaderPairs = list[tuple[str, bytes]]

_ATTRIBUTE_PREFIX = b"ce-"
_RESERVED_PREFIX = "jjq-"
_CREDENTIALS = frozenset(("authorization", "proxy-authorization", "cookie", "set-cookie"))
_REDACTED = b"[redacted]"
_NAME = re.compile(r"[a-z0-9!#$%&'+.^_`|~-]+")  # an HTTP token, without `*`, which would be mistaken for a pattern
_QUOTED_STRING = re.compile(rb'"((?:[^"\\]|\\.)*+)"')
_QUOTED_PAIR = re.compile(rb"\\(.)")
_SECRET = re.compile(SECRET_PATTERN.encode())
_LONG_BASE64 = re.compile(rb"[A-Za-z0-9+/_-]{60,}")
_TO_STANDARD_BASE64 = bytes.maketrans(b"-_", b"+/")


def parse_names(text: str) -> set[bytes]:
    """Parse the parameter `headers`, and return the names in lower case. Raises RequestError."""
    names = set()
    for word in text.split(","):
        name = word.strip().lower()
        if name:
            _check_name(name)
            names.add(name.encode())
    return names


def _check_name(name: str) -> None:
    if not _NAME.fullmatch(name):
        raise RequestError(
            f"invalid headers: {short_repr(name)} is not a header's name; list whole names, separated by commas"
        )
    if name in _CREDENTIALS:
        raise RequestError(f"invalid headers: {name!r} holds credentials, which jjq never stores; remove it")
    if name.startswith(_RESERVED_PREFIX):
        raise RequestError(
            f"invalid headers: {short_repr(name)} begins with {_RESERVED_PREFIX!r}, which is reserved; remove it"
        )


def record_headers(
    request_headers: Sequence[tuple[bytes, bytes]], names: Collection[bytes], is_secret: Callable[[str], bool]
) -> HeaderPairs:
    """Return the headers to store, in the order of the request. All names are in lower case.

    `is_secret` says whether a text is one of the broker's tokens. A value that contains one is redacted.
    """
    is_cloud_event = any(name.startswith(_ATTRIBUTE_PREFIX) for name, _ in request_headers)
    if not is_cloud_event and not names:
        return []
    headers = []
    for name, raw_value in request_headers:
        value = raw_value.strip(b" \t")
        if name.startswith(_ATTRIBUTE_PREFIX):
            value = _decode_attribute(value)
        elif name not in names and not (is_cloud_event and name == b"content-type"):
            continue
        if _contains_secret(value, is_secret):
            value = _REDACTED
        headers.append((name.decode("latin-1"), value))
    return headers


def _decode_attribute(value: bytes) -> bytes:
    """Remove the quotes and one layer of percent-encoding, as the HTTP binding of CloudEvents requires.

    The binding rejects a result that is not UTF-8. Some senders encode nothing, so such a value is kept as it was sent.
    """
    quoted_string = _QUOTED_STRING.fullmatch(value)
    unquoted_value = _QUOTED_PAIR.sub(rb"\1", quoted_string[1]) if quoted_string else value
    decoded_value = unquote_to_bytes(unquoted_value)
    try:
        decoded_value.decode()
    except UnicodeDecodeError:
        return value
    return decoded_value


def _contains_secret(value: bytes, is_secret: Callable[[str], bool]) -> bool:
    """Return whether a value has a token, in plain text, percent-encoded or in base64, as a proxy may forward it."""
    plain_value = unquote_to_bytes(value)
    base64_words = [word for word in _LONG_BASE64.findall(plain_value) if len(word) % 4 != 1]  # a valid length
    forms = [
        plain_value,
        *(base64.b64decode(word.translate(_TO_STANDARD_BASE64), padded=False) for word in base64_words),
    ]
    return any(is_secret(candidate.decode()) for form in forms for candidate in _SECRET.findall(form))
