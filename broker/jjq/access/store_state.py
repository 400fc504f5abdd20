"""What handles and stages know about their store."""

from typing import Protocol

from jjq.base.shared_calls import SharedCalls


class StoreState(Protocol):
    id: str
    location: str  # the directory or URL, for messages
    identity: str  # equal for two open stores exactly when they share their consumers
    shared_calls: SharedCalls
    read_only: bool

    def check_open(self, write: bool = False) -> None:
        """Raises StoreClosed or, with `write`, StoreReadOnly."""
