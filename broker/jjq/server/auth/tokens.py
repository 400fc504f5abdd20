"""Access tokens and the file that stores their permissions and hashes.

The file is JSON, replaced atomically and readable only by its owner. Secrets are 32 random bytes, so plain SHA-256 is
enough to prevent guessing.
"""

import contextlib
import hashlib
import json
import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from jjq.base import filesystem
from jjq.base.checks import MAX_INT, check_int, short_repr
from jjq.base.clock import now_us
from jjq.base.patterns import compile_glob
from jjq.errors import Hint, InvalidArgument, JjqError
from jjq.model import check_name
from jjq.system import files

ACTIONS = ("read", "write", "admin")
TOKEN_PREFIX = "jjq_"  # noqa: S105 - makes leaked tokens recognizable
_SECRET_BYTES = 32
SECRET_PATTERN = TOKEN_PREFIX + "[A-Za-z0-9_-]{43}"  # `_SECRET_BYTES` in base64
_VERSION = 1


class TokenNotFound(JjqError):
    code = "token_not_found"


class TokenExists(JjqError):
    code = "token_exists"


@dataclass(frozen=True, kw_only=True, slots=True)
class Token:
    """A token's permissions, as topic patterns. Times are in microseconds."""

    name: str
    hash: str = field(repr=False)
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    admin: tuple[str, ...] = ()
    records_per_s: int | None = None
    bytes_per_s: int | None = None
    created_at: int = 0
    expires_at: int | None = None
    rotated_at: int | None = None
    previous_hash: str | None = field(default=None, repr=False)  # valid until previous_until
    previous_until: int = 0

    def __post_init__(self) -> None:
        check_name(self.name, "token")
        for action in ACTIONS:
            object.__setattr__(self, action, _check_patterns(action, getattr(self, action)))
        for limit in ("records_per_s", "bytes_per_s"):
            if getattr(self, limit) is not None:
                check_int(getattr(self, limit), limit, 1)
        hashes: tuple[object, ...] = (self.hash, self.previous_hash)  # unvalidated file content
        for digest in hashes:
            if digest is not None and (not isinstance(digest, str) or len(digest) != 64):
                raise InvalidArgument(f"the hash of token {self.name} is not a SHA-256 digest")
        for moment in ("created_at", "expires_at", "rotated_at", "previous_until"):
            if getattr(self, moment) is not None:
                check_int(getattr(self, moment), moment)

    def is_expired(self, now: int) -> bool:
        return self.expires_at is not None and now >= self.expires_at

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that are safe to display."""
        public_fields = asdict(self)
        del public_fields["hash"], public_fields["previous_hash"]
        return public_fields


def _check_patterns(action: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, (list, tuple)) or not all(isinstance(pattern, str) and pattern for pattern in value):
        raise InvalidArgument(f"{action} must be topic patterns, such as 'orders.*', not {short_repr(value)}")
    for pattern in value:
        compile_glob(pattern)
    return tuple(value)


def hash_secret(token: str) -> str:
    return hashlib.sha256(token.encode(errors="surrogateescape")).hexdigest()


def _new_secret() -> str:
    return TOKEN_PREFIX + secrets.token_urlsafe(_SECRET_BYTES)


class TokenFile:
    """A token file. Changes are atomic and safe across processes."""

    def __init__(self, path: Path, *, clock: Callable[[], int] = now_us) -> None:
        self.path = path
        self._name = str(path)  # every request stats the file, and a str is twice as fast as a Path
        self.now_us = clock  # the clock on which tokens expire

    def __repr__(self) -> str:
        return f"<TokenFile {self._name}>"

    def signature(self) -> object:
        """Return a value that changes with the file, or None if it is missing."""
        try:
            status = filesystem.status(self._name)
        except OSError as error:
            raise files.to_store_error(error, "read", self.path) from error
        if status is None:
            return None
        return status.st_ino, status.st_mtime_ns, status.st_size

    def tokens(self) -> list[Token]:
        """Return all tokens, sorted by name. Raises InvalidArgument for a malformed file."""
        try:
            with files.translate_read_errors(self.path):
                data = files.read(self.path)
        except FileNotFoundError, NotADirectoryError:
            return []
        return self._parse(data)

    def _parse(self, data: str | bytes) -> list[Token]:
        try:
            body = json.loads(data)
            if not isinstance(body, dict) or body.get("version") != _VERSION:
                raise InvalidArgument(f"expected version {_VERSION}")
            names = {attribute.name for attribute in fields(Token)}
            tokens = [Token(**{key: value for key, value in row.items() if key in names}) for row in body["tokens"]]
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
            raise InvalidArgument(f"invalid token file {self._name}: {error}") from error
        return sorted(tokens, key=lambda token: token.name)

    @staticmethod
    def _format(tokens: Mapping[str, Token]) -> str:
        return json.dumps({"version": _VERSION, "tokens": [asdict(tokens[name]) for name in sorted(tokens)]}, indent=1)

    def create(
        self,
        name: str,
        *,
        read: tuple[str, ...] = (),
        write: tuple[str, ...] = (),
        admin: tuple[str, ...] = (),
        expires_in_us: int | None = None,
        records_per_s: int | None = None,
        bytes_per_s: int | None = None,
    ) -> tuple[str, Token]:
        """Return a new secret and its stored token. Raises TokenExists, InvalidName or InvalidArgument."""
        secret = _new_secret()
        now = self.now_us()
        if not (read or write or admin):
            raise InvalidArgument(
                f"token {short_repr(name)} has no permissions",
                hint=Hint(
                    "pass read, write or admin patterns", cli="add --read, --write or --admin, such as --read '*'"
                ),
            )
        token = Token(
            name=name,
            hash=hash_secret(secret),
            read=read,
            write=write,
            admin=admin,
            created_at=now,
            expires_at=None if expires_in_us is None else min(now + expires_in_us, MAX_INT),
            records_per_s=records_per_s,
            bytes_per_s=bytes_per_s,
        )
        with self._edit_tokens() as tokens:
            if name in tokens:
                raise TokenExists(f"token {name!r} already exists in {self._name}; rotate or revoke it")
            tokens[name] = token
        return secret, token

    def rotate(self, name: str, *, keep_us: int = 0) -> tuple[str, Token]:
        """Replace a token's secret. The old secret stays valid for `keep_us`."""
        secret = _new_secret()
        now = self.now_us()
        with self._edit_tokens() as tokens:
            old_token = self._find_token(tokens, name)
            tokens[name] = replace(
                old_token,
                hash=hash_secret(secret),
                rotated_at=now,
                previous_hash=old_token.hash if keep_us else None,
                previous_until=min(now + keep_us, MAX_INT) if keep_us else 0,
            )
            return secret, tokens[name]

    def revoke(self, name: str) -> Token:
        """Invalidate a token immediately."""
        with self._edit_tokens() as tokens:
            return tokens.pop(self._find_token(tokens, name).name)

    def _find_token(self, tokens: Mapping[str, Token], name: str) -> Token:
        if name not in tokens:
            token_names = ", ".join(sorted(tokens)[:5]) or "none"
            raise TokenNotFound(f"no token {name!r} in {self._name}; existing tokens: {token_names}")
        return tokens[name]

    @contextlib.contextmanager
    def _edit_tokens(self) -> Iterator[dict[str, Token]]:
        """Yield the tokens by name under a lock, and save them if the block succeeds."""
        directory = self.path.absolute().parent
        with files.translate_errors("change", self.path):
            fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            files.lock(fd)
            tokens = {token.name: token for token in self.tokens()}
            yield tokens
            with files.translate_errors("write", self.path):
                files.write_small(self.path, self._format(tokens).encode(), mode=0o600)
        finally:
            files.close(fd)
