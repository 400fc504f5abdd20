"""Slows down a producer that is over its token's rate, without writing a request that it has given up on."""

import asyncio
import contextlib
import math
import time

from jjq.errors import TooManyRequests
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.produce import ProduceGroup
from jjq.server.kafka.state import Client


class Throttle:
    """The delays of one connection.

    A client resends a request that times out, so a delayed request is refused before that. Its time counts from the
    connection's first delay, because it may have been waiting behind others since then.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.is_delayed = False  # since the last `reset`
        self._delayed_since: float | None = None
        self._refusal: KafkaError | None = None  # also for the waiting requests, which must not pass a refused one
        self._connection_closing = asyncio.Event()

    def reset(self) -> None:
        """Forget the delay and the refusal, once the connection has no request left to answer."""
        self.is_delayed = False
        self._delayed_since = self._refusal = None

    def end(self) -> None:
        """Stop delaying, because the connection is closing and the client will resend what is unanswered."""
        self._connection_closing.set()

    def write(self, group: ProduceGroup, *, may_block: bool = True) -> TooManyRequests | None:
        """Write or refuse a group. If it is over the rate limit, return that error, so that the caller can `wait`."""
        # After one refusal, later requests are refused too, to keep their order. Requests with acks=0, whose delay is
        # unlimited, are never refused.
        if self._refusal is not None and group.max_delay_s < math.inf:
            group.refuse(self._refusal)
        else:
            try:
                group.write(may_block=may_block)
            except TooManyRequests as error:
                return error
        self.announce(group)
        return None

    def announce(self, group: ProduceGroup) -> None:
        """Tell the client if its token is over its rate."""
        if not group.may_be_limited:
            return
        try:
            self._client.caller.charge_rate_limit(0, 0)
        except TooManyRequests as error:  # most clients then pause by themselves
            for _, reply in group.replies:
                reply["throttle_time_ms"] = math.ceil(min(error.retry_after, group.max_delay_s) * 1000)

    async def wait(self, group: ProduceGroup, rate_error: TooManyRequests) -> None:
        """Wait for the rate limit. If the client would time out first or is leaving, make the next `write` refuse."""
        if group.max_delay_s == math.inf:  # with acks=0, nothing is resent
            await asyncio.sleep(rate_error.retry_after)
            return
        self.is_delayed = True
        self._delayed_since = self._delayed_since or time.monotonic()
        remaining_s = self._delayed_since + group.max_delay_s - time.monotonic()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._connection_closing.wait(), min(remaining_s, rate_error.retry_after))
        if remaining_s <= rate_error.retry_after or self._connection_closing.is_set():
            self._refusal = KafkaError(Code.REQUEST_TIMED_OUT, rate_error.message)
