"""Authentication, authorization, rate limits and auditing for all protocols."""

import functools
import logging
import re
import threading
from collections.abc import Callable
from typing import Any, NoReturn

from jjq.base.checks import counted
from jjq.base.clock import monotonic
from jjq.base.patterns import compile_glob
from jjq.errors import (
    Forbidden,
    Hint,
    JjqError,
    SubscriberExists,
    SubscriberNotFound,
    TooManyRequests,
    TopicDeleted,
    TopicNotFound,
    Unauthorized,
)
from jjq.model import visible_name
from jjq.server.auth.tokens import ACTIONS, Token, TokenFile, hash_secret
from jjq.server.counters import ConcurrencyLimit
from jjq.server.memory import RequestMemory
from jjq.server.settings import ServerSettings

ANY = "any"  # satisfied by read, write or admin
ANYBODY = "anybody"  # the caller's name when authentication is off
EVERY_TOPIC = "*"

log = logging.getLogger("jjq.server")
audit_log = logging.getLogger("jjq.audit")

# The permission that each operation requires on its topic, or on every topic if it names none. Read and write are
# independent, and admin includes both. Any permission allows seeing a topic's schema and settings.
PERMISSION_FOR = {
    "topic.list": ANY,
    "topic.describe": ANY,
    "topic.create": "admin",
    "topic.alter": "admin",
    "topic.delete": "admin",
    "topic.replace": "admin",
    "topic.revert": "admin",
    "topic.erase": "admin",
    "topic.redact": "admin",
    "topic.rename": "admin",
    "namespace.alter": "admin",
    "view.alter": "admin",
    "topic.empty": "admin",
    "topic.trim": "admin",
    "topic.pause": "admin",
    "topic.unpause": "admin",
    "push": "write",  # includes publish, and creating the topic on first use
    "commit": "write",  # and stage and discard
    "read": "read",  # also segments, subscriptions, events
    "subscriber.list": "read",
    "subscriber.create": "read",  # readers manage their own subscribers and channels
    "subscriber.use": "read",
    "subscriber.delete": "read",
    "channel.list": "read",
    "channel.create": "read",
    "channel.use": "read",  # receive, ack, requeue, touch, counts
    "channel.pause": "admin",
    "channel.unpause": "admin",
    "channel.empty": "admin",
    "channel.delete": "admin",
    "pipe.list": "read",  # on the source
    "pipe.create": "admin",  # on the target, as for the following ones
    "pipe.alter": "admin",
    "pipe.rebuild": "admin",
    "pipe.cancel_rebuild": "admin",
    "pipe.pause": "admin",
    "pipe.resume": "admin",
    "pipe.delete": "admin",
    "group.list": "read",
    "group.reset": "read",  # as over Kafka's protocol
    "group.delete": "read",
    "transaction.abort": "admin",
    "writer.list": "read",
    "writer.reset": "admin",
    "job.retire": "admin",
    "stats": "read",
    "maintain": "admin",
    "verify": "admin",
}


class Caller:
    """The identity behind a request, from `Guard.caller`.

    Permissions are looked up on every check, so revocation reaches long-running streams. A caller without a guard is
    unauthenticated.
    """

    def __init__(self, name: str, guard: Guard | None = None, secret_hash: str | None = None) -> None:
        self.name = name
        self._guard = guard
        self._secret_hash = secret_hash
        self.audited_operations: list[tuple[str, str | None]] = []  # audited operations that may still fail

    def __repr__(self) -> str:
        return f"<Caller {self.name}>"

    def authorize(self, operation: str, topic: object, *, named: bool = True) -> None:
        """Require the permission for an operation in PERMISSION_FOR, and audit it if it needs admin.

        If `topic` is not a name, the permission is required on every topic. `named` is as in `require`.
        """
        name = topic if isinstance(topic, str) else None
        self.require(PERMISSION_FOR[operation], name, named=named)
        if PERMISSION_FOR[operation] == "admin":
            self.audit(operation, name)

    def audit(self, operation: str, topic: str | None, **details: Any) -> None:
        """Record in the audit log that an authorized operation begins."""
        self._require_guard().audit(self, operation, topic, **details)

    def can(self, action: str, topic: str | None) -> bool:
        """Whether the caller has a permission on a topic (None: every topic).

        Raises Unauthorized if its token has expired or was revoked.
        """
        if action not in (*ACTIONS, ANY):
            raise ValueError(f"unknown action {action!r}")
        token = self._require_guard().token(self._secret_hash)
        if token is None or allows(token, action, topic):
            return True
        # The topic may hold the dead letters of pipes. A token may read it if the token could create each of those
        # pipes, which needs read permission on the source and admin permission on the target.
        routes = (
            self._require_guard().dead_letter_routes(topic) if topic and token.admin and action in ("read", ANY) else ()
        )
        return bool(routes) and all(
            allows(token, "read", source) and allows(token, "admin", target) for source, target in routes
        )

    def is_granted(self, action: str, topic: str) -> bool:
        """Whether the token's own patterns allow an action on a topic. Unlike `can`, this never asks the store."""
        token = self._require_guard().token(self._secret_hash)
        return token is None or allows(token, action, topic)

    def require(self, action: str, topic: str | None, *, named: bool = True) -> None:
        """Raise Forbidden unless the caller has a permission on a topic (None: every topic).

        Pass `named=False` if the request did not name the topic. The error then names it only if the caller may see it.
        """
        if not self.can(action, topic):
            self._refuse(action, topic, named)

    def can_somewhere(self, action: str) -> bool:
        """Whether the caller has a permission on at least one topic."""
        token = self._require_guard().token(self._secret_hash)
        return token is None or bool(patterns_of(token, action))

    def patterns(self, action: str) -> tuple[str, ...]:
        """The topic patterns that grant the caller an action. There are none if the broker has no tokens."""
        token = self._require_guard().token(self._secret_hash)
        return () if token is None else patterns_of(token, action)

    def shares_pattern(self, action: str, patterns: tuple[str, ...]) -> bool:
        """Whether one of the caller's patterns for an action equals, includes or is included in one of `patterns`."""
        own_patterns = self.patterns(action)
        return any(
            self.is_granted(action, pattern)
            or pattern in own_patterns
            or any(map(_compile_pattern(pattern).match, own_patterns))
            for pattern in patterns
        )

    def require_somewhere(self, action: str) -> None:
        """Require a permission on at least one topic."""
        if not self.can_somewhere(action):
            raise Forbidden(f"token {self.name!r} has no {action} permission for any topic")

    def _refuse(self, action: str, topic: str | None, named: bool) -> NoReturn:
        permission = "permission" if action == ANY else f"{action} permission"
        subject = f"topic {topic!r}" if topic is not None else f"every topic (the pattern {EVERY_TOPIC!r})"
        if not named and not self.can(ANY, topic):
            subject = "the topic concerned"
        if action == "admin":
            audit_log.warning("refused", extra={"fields": {"caller": self.name, "needs": action, "topic": topic}})
        raise Forbidden(f"token {self.name!r} has no {permission} for {subject}")

    def audit_failure(self, error: Exception) -> None:
        """Record in the audit log that this request's operations failed."""
        for action, topic in self.audited_operations:
            fields = {"caller": self.name, "action": action, "topic": topic, "code": getattr(error, "code", "internal")}
            audit_log.warning("failed", extra={"fields": fields})

    def redact(self, error: JjqError) -> JjqError:
        """Return the error without the names of topics that the caller may not see.

        A "not found" error suggests similar names after a semicolon. The suggestions are removed unless the caller may
        see every topic.
        """
        topic = error.details.get("topic")
        if isinstance(error, (SubscriberExists, TopicDeleted)) and isinstance(topic, str) and not self.can(ANY, topic):
            if isinstance(error, TopicDeleted):
                return TopicDeleted("the topic was deleted", topic_id=error.details.get("topic_id"))
            return SubscriberExists("a subscriber with this name already exists", hint=Hint("choose another name"))
        if isinstance(error, (TopicNotFound, SubscriberNotFound)) and not self.can(ANY, None):
            return type(error)(error.message.partition("; ")[0], **error.details | {"hint": None})
        return error

    def charge_rate_limit(self, records: int, bytes_: int) -> bool:
        """Charge a push to the rate limit, or raise TooManyRequests. Returns whether the caller has a limit."""
        guard = self._require_guard()
        return guard.charge_rate_limit(guard.token(self._secret_hash), records, bytes_)

    def admit_push(self, topic: str, records: int, bytes_: int, *, named: bool = True) -> None:
        """Require write permission and charge the rate limit with one token lookup."""
        guard = self._require_guard()
        token = guard.token(self._secret_hash)
        if token is not None and not allows(token, "write", topic):
            self._refuse("write", topic, named)
        guard.charge_rate_limit(token, records, bytes_)

    def _require_guard(self) -> Guard:
        if self._guard is None:
            raise Unauthorized(f"{self.name} is not authenticated")
        return self._guard


def patterns_of(token: Token, action: str) -> tuple[str, ...]:
    """Return the topic patterns that grant an action. Admin includes read and write."""
    if action == "admin":
        return token.admin
    return (*(token.read if action != "write" else ()), *(token.write if action != "read" else ()), *token.admin)


def allows(token: Token, action: str, topic: str | None) -> bool:
    """Whether a token's patterns allow an action. A hidden topic has the permissions of its visible name."""
    patterns = patterns_of(token, action)
    if topic is None:
        return EVERY_TOPIC in patterns
    return any(_compile_pattern(pattern).match(visible_name(topic)) for pattern in patterns)


@functools.lru_cache(maxsize=4096)
def _compile_pattern(pattern: str) -> re.Pattern[str]:
    return compile_glob(pattern)


class _RateBucket:
    """A token bucket holding one second's allowance.

    The balance may go negative, so that a request of any size can pass. The next request then waits until it is
    positive.
    """

    def __init__(self, rate: float, now: float) -> None:
        self.rate = self._balance = rate
        self._refilled_at = now

    def wait_s(self, now: float) -> float:
        """Return the seconds until the next request may pass."""
        self._balance = min(self.rate, self._balance + (now - self._refilled_at) * self.rate)
        self._refilled_at = now
        return 0.0 if self._balance > 0 else (1 - self._balance) / self.rate

    def take(self, amount: float) -> None:
        self._balance -= amount


class Guard:
    """Thread-safe access control.

    Everything is allowed until a token file appears; from then on, every request needs a token. If the file is later
    deleted or damaged, the last valid tokens stay in force.
    """

    def __init__(
        self,
        settings: ServerSettings,
        tokens: TokenFile | None = None,
        *,
        clock: Callable[[], float] = monotonic,
        now: Callable[[], int] | None = None,
    ) -> None:
        """Load the token file. Raises InvalidArgument if it is malformed, and StoreError if it is unreadable.

        `clock` gives the seconds for rate limits, and `now` gives the time in microseconds by which tokens expire.
        """
        self._settings = settings
        self._clock = clock
        self.dead_letter_routes: Callable[[str], list[tuple[str, str]]] = lambda _: []  # set once the store is open
        self._mutex = threading.Lock()
        self.subscriptions = ConcurrencyLimit(settings.max_subscriptions, "max_subscriptions", retry_after=1.0)
        self.memory = RequestMemory(settings.request_memory_bytes)
        self._buckets: dict[tuple[str, str], _RateBucket] = {}
        self._file = tokens or TokenFile(settings.tokens_file)
        self._now = now or self._file.now_us
        self._tokens: dict[str, Token] | None = None  # by current or previous secret hash
        self._file_signature = self._file.signature()
        self._load_tokens(self._file_signature)

    def __repr__(self) -> str:
        return f"<Guard {'open' if self._tokens is None else counted(len(self._tokens), 'token')}>"

    def now_us(self) -> int:
        """The time on the clock by which tokens and tickets expire. It does not block."""
        return self._now()

    @property
    def needs_tokens(self) -> bool:
        return self._current_tokens() is not None

    def caller(self, token: str | None) -> Caller:
        """Authenticate a secret, or raise Unauthorized."""
        if self._current_tokens() is None:
            return Caller(ANYBODY, self)
        if not token:
            raise Unauthorized(
                "this broker needs a token: pass token= in Python, JJQ_TOKEN for the command line, the option token in "
                "Spark, or the header Authorization: Bearer; an operator creates one with `jjq token create`"
            )
        secret_hash = hash_secret(token)
        stored_token = self.token(secret_hash)
        return Caller(ANYBODY if stored_token is None else stored_token.name, self, secret_hash)

    def is_secret(self, text: str) -> bool:
        """Return whether a text is the secret of one of the broker's tokens, even an expired one."""
        return hash_secret(text) in (self._current_tokens() or ())

    def authenticate_signer(self, has_signed: Callable[[str], bool]) -> Caller:
        """Authenticate the token whose secret hash satisfies `has_signed`, or raise Unauthorized."""
        secret_hash = next(filter(has_signed, self._current_tokens() or ()), None)
        if secret_hash is None and self.needs_tokens:
            raise Unauthorized("the ticket is for another URL, or its token was rotated or revoked")
        token = self.token(secret_hash)
        return Caller(ANYBODY if token is None else token.name, self, secret_hash)

    def token(self, secret_hash: str | None) -> Token | None:
        """Return the valid token for a hash, or None if authentication is off. Raises Unauthorized."""
        tokens = self._current_tokens()
        if tokens is None:
            return None
        token = tokens.get(secret_hash) if secret_hash is not None else None
        now = self.now_us()
        if token is None or (secret_hash == token.previous_hash and now >= token.previous_until):
            raise Unauthorized("unknown token; it may have been rotated or revoked")
        if token.is_expired(now):
            raise Unauthorized(
                f"token {token.name!r} has expired; create a new one, as `jjq token rotate` does not extend it"
            )
        return token

    def _current_tokens(self) -> dict[str, Token] | None:
        """Return the tokens by secret hash, or None if authentication is off. A changed token file is read again."""
        if self._file.signature() != self._file_signature:
            with self._mutex:
                signature = self._file.signature()
                if signature != self._file_signature:
                    try:
                        self._load_tokens(signature)
                    except JjqError as error:
                        # Fail closed: even an unreadable file turns authentication on.
                        self._tokens = self._tokens or {}
                        log.error("cannot read the token file; keeping the previous tokens: %s", error.message)  # noqa: TRY400
                    # Set last, so that concurrent requests wait for the reload. A damaged file is logged only once.
                    self._file_signature = signature
        return self._tokens

    def _load_tokens(self, signature: object) -> None:
        """Read the token file, and index its tokens by secret hash. `signature` is None if the file is missing."""
        if signature is None:
            if self._tokens is not None:
                log.error("token file %s is missing; keeping the previous tokens", self._file.path)
            return
        tokens: dict[str, Token] = {}
        for token in self._file.tokens():
            tokens[token.hash] = token
            if token.previous_hash is not None:
                tokens[token.previous_hash] = token
        self._tokens = tokens
        log.info("tokens read", extra={"fields": {"tokens": sorted({token.name for token in tokens.values()})}})

    def charge_rate_limit(self, token: Token | None, records: int, bytes_: int) -> bool:
        """Charge a push to the token's rate limits, or raise TooManyRequests if a limit is used up.

        A token's own limits override the broker's defaults. Without authentication, `token` is None and all clients
        share one limit. Returns whether any limit applies.
        """
        records_per_s = (token and token.records_per_s) or self._settings.token_records_per_s
        bytes_per_s = (token and token.bytes_per_s) or self._settings.token_bytes_per_s
        if records_per_s is None and bytes_per_s is None:
            return False
        name = ANYBODY if token is None else token.name
        rates = {"records": records_per_s, "bytes": bytes_per_s}
        limits = {unit: rate for unit, rate in rates.items() if rate is not None}
        amounts = {"records": records, "bytes": bytes_}
        with self._mutex:
            now = self._clock()
            buckets = {unit: self._get_bucket(name, unit, rate, now) for unit, rate in limits.items()}
            waits = {unit: bucket.wait_s(now) for unit, bucket in buckets.items()}
            slowest_unit = max(waits, key=lambda unit: waits[unit])
            if waits[slowest_unit] > 0:
                raise TooManyRequests(
                    f"{name} is limited to {limits[slowest_unit]:,} {slowest_unit} a second; try again in "
                    f"{waits[slowest_unit]:.3g} s",
                    retry_after=waits[slowest_unit],
                )
            for unit, bucket in buckets.items():
                bucket.take(amounts[unit])
        return True

    def _get_bucket(self, name: str, unit: str, rate: float, now: float) -> _RateBucket:
        bucket = self._buckets.get((name, unit))
        if bucket is None or bucket.rate != rate:
            bucket = self._buckets[name, unit] = _RateBucket(rate, now)
        return bucket

    def subscription_slot(self, caller: Caller) -> ConcurrencyLimit:
        """Return a context to hold while a client streams or waits for records."""
        return self.subscriptions

    def audit(self, caller: Caller, action: str, topic: str | None, **details: Any) -> None:
        """Log an administrative operation before it runs. `action` is a key of PERMISSION_FOR."""
        caller.audited_operations.append((action, topic))
        audit_log.info(action, extra={"fields": {"caller": caller.name, "topic": topic, **details}})
