"""The Flight action that redacts a topic in steps, so that its client can show progress and stop."""

import threading
import time
from collections.abc import Iterator
from typing import Any

from jjq.api.backend import RedactionStep
from jjq.api.redaction import check_request
from jjq.base.checks import check_bool
from jjq.errors import InvalidArgument
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.flight.actions import FlightCall, action
from jjq.server.flight.filters import unpack_where
from jjq.server.operations import rights

_REPLY_S = 0.5


class _Redaction:
    def __init__(self, topic: str, steps: Iterator[RedactionStep]) -> None:
        self.topic = topic
        self._steps = steps
        self._mutex = threading.Lock()

    def advance(self) -> RedactionStep:
        """Run steps until the redaction finishes or a reply is due. Return the last step, with the total counts."""
        totals = RedactionStep()
        deadline = time.monotonic() + _REPLY_S
        with self._mutex:
            for step in self._steps:
                totals = step.added_to(totals)
                if step.copies is not None or time.monotonic() >= deadline:
                    return totals
        raise InvalidArgument("this redaction has ended; start another with a new handle")

    def close(self) -> None:
        """Do nothing, because a redaction holds no resources between its steps."""


@action
def redact(
    call: FlightCall,
    handle: int,
    name: Any,
    where: Any,
    columns: Any = None,
    only_count: Any = False,
    lists: Any = None,
) -> dict[str, Any]:
    """Start or continue a redaction. Repeat the request until its reply has `copies`."""
    name, where, columns = check_request(name, where, columns)

    def start() -> _Redaction:
        call.caller.require(PERMISSION_FOR["topic.redact"], name)
        is_count = check_bool(only_count, "only_count")
        steps = rights.redact(call.store, call.caller, name, unpack_where(where, lists), columns, is_count)
        if not is_count:
            call.caller.audit("topic.redact", name, columns=columns)
        return _Redaction(name, steps)

    redaction = call.require_session().handle(handle, _Redaction, start)
    call.caller.require(PERMISSION_FOR["topic.redact"], redaction.topic, named=False)
    if not (only_count or call.caller.audited_operations):
        # Only the first request is audited above. Record the operation, so that a later failure is audited too.
        call.caller.audited_operations.append(("topic.redact", redaction.topic))
    step = redaction.advance()
    visible_copies = step.copies and [copy for copy in step.copies if call.can("topic.list", copy["topic"])]
    return step._replace(copies=visible_copies)._asdict()
