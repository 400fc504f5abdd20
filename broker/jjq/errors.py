"""Exceptions raised by jjq.

Every error has a stable `code`, and `retryable` tells whether repeating the call may succeed without writing a
record twice. The text of a message is not an API.
"""

import errno
from typing import Any, Literal, NamedTuple

from jjq._ranges import PositionRange

# File system errors that a retry cannot fix.
_PERMANENT_ERRNOS = {
    errno.EACCES,
    errno.EPERM,
    errno.EROFS,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.ENAMETOOLONG,
    errno.ELOOP,
    errno.EINVAL,
    errno.ESPIPE,
    errno.ENXIO,
}


class Hint(NamedTuple):
    """Advice for fixing an error, worded for each interface. None reuses the Python wording; "" gives no advice."""

    python: str
    cli: str | None = None
    http: str | None = None
    spark: str | None = None


class JjqError(Exception):
    """Base class of all jjq errors.

    `hint=Hint(...)` appends the Python advice to the message and stores all wordings in `details["hint"]` as a
    plain dict. An error rebuilt from its message and details therefore keeps the hint without repeating it.
    """

    code = "error"
    retryable = False
    _settled = False  # set by a broker when this is the recorded result of a request, not a refusal to run it

    def __init__(self, message: str, **details: Any) -> None:
        hint = details.pop("hint", None)
        if isinstance(hint, Hint):
            message = f"{message}; {hint.python}"
            hint = {interface: text for interface, text in hint._asdict().items() if text is not None}
        super().__init__(message)
        self.message = message
        self.details = details | {"hint": hint} if hint else details
        if self.outcome is not None:
            self.retryable = False

    def message_for(self, interface: Literal["cli", "http", "spark"]) -> str:
        """Return the message with its hint worded for `interface`."""
        hint = self.details.get("hint", {})
        prefix, python_hint, suffix = self.message.rpartition(f"; {hint.get('python')}")
        if not python_hint or interface not in hint:
            return self.message
        return f"{prefix}; {hint[interface]}{suffix}" if hint[interface] else prefix + suffix

    @property
    def outcome(self) -> str | None:
        """Why the call must not be repeated: "partial" if it wrote some records, "unknown" if it may have. Else None."""
        outcome = self.details.get("outcome")
        return str(outcome) if outcome in ("partial", "unknown") else None

    @property
    def written(self) -> list[PositionRange]:
        """The offsets that the call is known to have written before it failed."""
        return [PositionRange(**fields) for fields in self.details.get("written", ())]

    @property
    def unwritten(self) -> list[int] | None:
        """Indexes of the records that are safe to push again, if `push_many` or `push_table` stopped part-way."""
        return self.details.get("unwritten")

    def __reduce__(self) -> tuple[Any, ...]:
        # Errors cross process boundaries (Spark workers), keyword arguments included.
        return (_rebuild, (type(self), self.message, self.details), vars(self) | {"details": dict(self.details)})


def _rebuild(kind: type[JjqError], message: str, details: dict[str, Any]) -> JjqError:
    return kind(message, **details)


class InvalidArgument(JjqError, ValueError):
    """An argument has an invalid value. Nothing was changed."""

    code = "invalid_argument"


class InvalidName(InvalidArgument):
    """A topic, subscriber, channel or writer name is invalid."""

    code = "invalid_name"


class SchemaMismatch(InvalidArgument):
    """Records or a schema change do not fit the topic's schema."""

    code = "schema_mismatch"


class RecordTooLarge(InvalidArgument):
    """A record or a batch is over the topic's limit."""

    code = "record_too_large"


class TopicNotFound(JjqError, KeyError):
    code = "topic_not_found"

    def __str__(self) -> str:
        return self.message


class TopicExists(JjqError):
    code = "topic_exists"


class TopicDeleted(JjqError):
    """This handle's topic was deleted, replaced or renamed. A new topic with the same name may exist."""

    code = "topic_deleted"


class TopicInUse(JjqError):
    """A topic cannot be replaced or renamed, because it has subscribers, channels, groups or pipes."""

    code = "topic_in_use"


class TopicFull(JjqError):
    """A bounded topic has reached its limit of unread records. Nothing was pushed."""

    code = "topic_full"
    retryable = True


class SubscriberNotFound(JjqError, KeyError):
    code = "subscriber_not_found"

    def __str__(self) -> str:
        return self.message


class SubscriberExists(JjqError):
    code = "subscriber_exists"


class SubscriberBusy(JjqError):
    """Another consumer polls this subscriber; `pop` may be shared, `poll` and iteration may not."""

    code = "subscriber_busy"
    retryable = True


class ChannelNotFound(JjqError, KeyError):
    """The channel does not exist, or was deleted while in use."""

    code = "channel_not_found"

    def __str__(self) -> str:
        return self.message


class PipeNotFound(JjqError, KeyError):
    code = "pipe_not_found"

    def __str__(self) -> str:
        return self.message


class PipeExists(JjqError):
    code = "pipe_exists"


class RegistryUnavailable(JjqError):
    """A schema registry is unreachable or refuses the credentials. No record is rejected because of it."""

    code = "registry_unavailable"
    retryable = True


class GroupNotFound(JjqError, KeyError):
    """The Kafka consumer group does not exist."""

    code = "group_not_found"

    def __str__(self) -> str:
        return self.message


class GroupBusy(JjqError):
    """A Kafka consumer group has members, which would overwrite a change to its offsets."""

    code = "group_busy"
    retryable = True


class DeliveryExpired(JjqError):
    """Deliveries no longer belong to this consumer, because they timed out or the channel was emptied.

    The rest of the call succeeded. `expired` lists their (partition, offset) pairs.
    """

    code = "delivery_expired"

    @property
    def expired(self) -> list[tuple[int, int]]:
        return list(self.details.get("expired", ()))


class DataLoss(JjqError):
    """The requested records are no longer available.

    `asked` is the requested offset, `earliest` the first available offset and `lost` the number of missing records.
    """

    code = "data_loss"

    @property
    def topic(self) -> str:
        return str(self.details.get("topic"))

    @property
    def partition(self) -> int:
        return int(self.details["partition"])

    @property
    def asked(self) -> int:
        return int(self.details["asked"])

    @property
    def earliest(self) -> int:
        return int(self.details["earliest"])

    @property
    def lost(self) -> int:
        return int(self.details["lost"])


class OffsetOutOfRange(InvalidArgument):
    """An offset beyond the end of a partition."""

    code = "offset_out_of_range"


class KeyMoved(InvalidArgument):
    """A latest-by-key read found a key in several partitions, so it cannot tell which record is the latest."""

    code = "key_moved"


class StaleChange(InvalidArgument):
    """A change in a conditional commit has a lower `sequence_by` than its key, so it would have no effect."""

    code = "stale_change"


class DamagedSegment(JjqError):
    """A file is corrupt. Details: `path`, `position` (bytes) and `lost` (offsets `[start, end)`, or None)."""

    code = "damaged_segment"

    @property
    def path(self) -> str:
        return str(self.details.get("path"))

    @property
    def position(self) -> int:
        return int(self.details.get("position", 0))


class StoreError(JjqError):
    """A file system operation failed. Details: `operation`, `path` and `errno`.

    It is retryable unless the cause is permanent, such as missing permissions or an invalid path.
    """

    code = "store_error"
    retryable = True
    _is_cut_short = False  # its retries ended early, at the deadline of the call that had waited longest

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message, **details)
        self.retryable = self.outcome is None and details.get("errno") not in _PERMANENT_ERRNOS


class ObjectStoreUnavailable(StoreError):
    """Object storage is unreachable, refuses the credentials or lacks the bucket. No records are lost."""

    code = "object_store_unavailable"


class StoreReadOnly(JjqError):
    code = "store_read_only"


class StoreClosed(JjqError):
    code = "store_closed"


class StoreNotFound(JjqError):
    code = "store_not_found"


class StoreFormat(JjqError):
    """The directory is not a store, or this version cannot read its format."""

    code = "store_format"


class ProtocolMismatch(JjqError):
    """The client and the broker are releases with different protocols. The broker has not run the request."""

    code = "protocol_mismatch"


class WriterConflict(JjqError):
    """A batch conflicts with the writer's last commit; see `jjq writer reset`."""

    code = "writer_conflict"


class CommitConflict(JjqError):
    """The topic changed after the writer read it. Nothing was written; read it again and repeat the change."""

    code = "commit_conflict"


class StagedFileMissing(JjqError):
    """A staged file is missing or has changed. Nothing was committed."""

    code = "staged_file_missing"


class Unauthorized(JjqError):
    """The token is missing, unknown, expired or revoked."""

    code = "unauthorized"


class Forbidden(JjqError):
    """The token does not permit the operation."""

    code = "forbidden"


class TooManyRequests(JjqError):
    """A limit of the broker or the token was exceeded. Nothing was done; retry in `retry_after` seconds."""

    code = "too_many_requests"
    retryable = True

    @property
    def retry_after(self) -> float:
        return float(self.details.get("retry_after", 1.0))


class BrokerUnavailable(JjqError):
    """The broker is unreachable, or the connection was lost during a request.

    It is retryable unless the request may already have been applied.
    """

    code = "broker_unavailable"
    retryable = True
