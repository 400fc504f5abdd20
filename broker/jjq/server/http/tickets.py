"""Tickets: signatures that let one stream URL stand in for a token, because EventSource cannot send headers.

A ticket is `<expiry>.<HMAC of the expiry and the URL>`. Its key is the token's stored hash, so every broker of a store
can verify it without shared state, and it stops working with its token.
"""

import hmac
import json
import re
from urllib.parse import parse_qsl, unquote

from jjq.errors import Unauthorized
from jjq.server.auth.guard import Caller, Guard

_UNSIGNED = ("start", "ticket")  # Last-Event-ID overrides `start`, so signing it would restrict nothing
_FORM = re.compile(r"(\d{1,12})\.[0-9a-f]{64}", re.ASCII)


def sign(secret_hash: str, path: str, query: str, expires_s: int) -> str:
    """Return the ticket for a percent-encoded path and query."""
    pairs = sorted(pair for pair in parse_qsl(query, keep_blank_values=True) if pair[0] not in _UNSIGNED)
    message = json.dumps(["jjq ticket", expires_s, unquote(path), pairs])
    return f"{expires_s}.{hmac.digest(secret_hash.encode(), message.encode(), 'sha256').hex()}"


def check_unexpired(guard: Guard, ticket: str) -> int:
    """Return a ticket's expiry in seconds since 1970, or raise Unauthorized."""
    match = _FORM.fullmatch(ticket)
    if match is None or int(match[1]) * 1_000_000 <= guard.now_us():
        raise Unauthorized("the ticket is invalid or has expired; get a new URL from POST /api/tickets")
    return int(match[1])


def authenticate(guard: Guard, ticket: str, path: str, query: str) -> Caller:
    """Return the caller whose token signed a ticket for this URL, or raise Unauthorized."""
    expires_s = check_unexpired(guard, ticket)
    return guard.authenticate_signer(
        lambda secret_hash: hmac.compare_digest(sign(secret_hash, path, query, expires_s), ticket)
    )
