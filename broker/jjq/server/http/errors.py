"""Conversion of errors to HTTP statuses and JSON bodies that contain no local paths."""

import logging
import uuid
from http import HTTPStatus
from typing import Any

from jjq.access.outcomes import REPORTED_DETAILS
from jjq.errors import InvalidArgument, JjqError
from jjq.server.operations.redaction import without_paths
from jjq.store import Store
from jjq.wire import shorten_message

log = logging.getLogger("jjq.server.http")

# Other codes map to 400 for invalid arguments, and otherwise to 500.
STATUS_BY_CODE = {
    "unauthorized": HTTPStatus.UNAUTHORIZED,
    "forbidden": HTTPStatus.FORBIDDEN,
    "wrong_origin": HTTPStatus.FORBIDDEN,
    "wrong_host": HTTPStatus.MISDIRECTED_REQUEST,
    "topic_not_found": HTTPStatus.NOT_FOUND,
    "subscriber_not_found": HTTPStatus.NOT_FOUND,
    "channel_not_found": HTTPStatus.NOT_FOUND,
    "pipe_not_found": HTTPStatus.NOT_FOUND,
    "group_not_found": HTTPStatus.NOT_FOUND,
    "record_not_found": HTTPStatus.NOT_FOUND,
    "writer_not_found": HTTPStatus.NOT_FOUND,
    "path_not_found": HTTPStatus.NOT_FOUND,
    "method_not_allowed": HTTPStatus.METHOD_NOT_ALLOWED,
    "request_timeout": HTTPStatus.REQUEST_TIMEOUT,
    "topic_exists": HTTPStatus.CONFLICT,
    "topic_in_use": HTTPStatus.CONFLICT,
    "pipe_exists": HTTPStatus.CONFLICT,
    "subscriber_exists": HTTPStatus.CONFLICT,
    "subscriber_busy": HTTPStatus.CONFLICT,
    "group_busy": HTTPStatus.CONFLICT,
    "delivery_expired": HTTPStatus.CONFLICT,
    "writer_conflict": HTTPStatus.CONFLICT,
    "commit_conflict": HTTPStatus.CONFLICT,
    "staged_file_missing": HTTPStatus.CONFLICT,
    "store_read_only": HTTPStatus.CONFLICT,
    "topic_deleted": HTTPStatus.GONE,
    "data_loss": HTTPStatus.GONE,
    "record_too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "request_too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    "unsupported_media_type": HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
    "too_many_requests": HTTPStatus.TOO_MANY_REQUESTS,
    "topic_full": HTTPStatus.SERVICE_UNAVAILABLE,
    "object_store_unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
    "store_error": HTTPStatus.SERVICE_UNAVAILABLE,
    "store_closed": HTTPStatus.SERVICE_UNAVAILABLE,
    "stopping": HTTPStatus.SERVICE_UNAVAILABLE,
}

_RETRYABLE_CODES = frozenset(("stopping", "request_timeout"))  # the same request may succeed later
_VISIBLE_DETAILS = (
    "topic",
    "partition",
    "asked",
    "earliest",
    "lost",
    "expired",
    "retry_after",
    "channel",
    "resume",
    *REPORTED_DETAILS,
)


class RequestError(InvalidArgument):
    """A protocol-level error with a specific code. `status` overrides the usual one for that code."""

    code = "invalid_request"

    def __init__(self, message: str, code: str = "invalid_request", status: int | None = None, **details: Any) -> None:
        super().__init__(message, **details)
        self.code = code
        self.status = status
        self.retryable = code in _RETRYABLE_CODES and self.outcome is None


def status_of(error: Exception) -> int:
    if not isinstance(error, JjqError):
        return 500
    if isinstance(error, RequestError) and error.status is not None:
        return error.status
    return int(STATUS_BY_CODE.get(error.code, 400 if isinstance(error, InvalidArgument) else 500))


def error_body(error: Exception, store: Store, *, streaming: bool = False) -> dict[str, Any]:
    """Return the JSON body for an error. An unexpected error is logged, and the body has only a log reference."""
    if not isinstance(error, JjqError):
        reference = uuid.uuid4().hex[:12]
        log.error("HTTP request failed (%s)", reference, exc_info=error)
        message = f"internal error; search the broker's log for {reference}"
        return {"code": "internal", "message": message, "retryable": streaming}  # a stream can always resume
    message = shorten_message(without_paths(error.message_for("http"), store.location))
    body = {"code": error.code, "message": message, "retryable": error.retryable}
    details = {name: error.details[name] for name in _VISIBLE_DETAILS if error.details.get(name) is not None}
    return body | ({"details": details} if details else {})
