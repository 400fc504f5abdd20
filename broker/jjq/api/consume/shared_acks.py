"""Acknowledges the deliveries of concurrent coroutines with one request. See `jjq.base.shared_calls`."""

from collections.abc import Sequence
from typing import Any

from jjq.base.shared_calls import Call, CallKind, halving_on_error

_MAX_ACKS = 1000  # of one request


def _ack_together(calls: Sequence[Call[Any]]) -> None:
    """Acknowledges one consumer's deliveries. Each remembers its result, so halving them repeats no request."""
    deliveries = list(dict.fromkeys(call.argument for call in calls))
    with halving_on_error(calls):
        deliveries[0]._channel.ack_many(deliveries)
        for call in calls:
            call.outcome = None


ACKS = CallKind(lambda delivery: delivery.ack(), _ack_together, _MAX_ACKS)
