"""What handles and stages know about their store."""

from collections.abc import Callable, Mapping
from typing import Protocol

from jjq.access.topic_state import TopicState
from jjq.base.shared_calls import SharedCalls

# Implements `TopicLog.delete_backdated`. The `Store` supplies it, because corrections are in a higher layer than handles.
type BackdatedDeleter = Callable[[TopicState, Mapping[int, str]], None]


class StoreState(Protocol):
    id: str
    location: str  # the directory or URL, for messages
    identity: str  # equal for two open stores exactly when they share their consumers
    shared_calls: SharedCalls
    read_only: bool
    delete_backdated: BackdatedDeleter

    def check_open(self, write: bool = False) -> None:
        """Raises StoreClosed or, with `write`, StoreReadOnly."""
