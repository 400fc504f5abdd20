"""Whether a store is open and writable, the raising of its format, and the parts that it opens on first use.

A store of an earlier release keeps its format while it is only read, so that its user can go back to that release.
Every write first passes `Lifecycle.raise_format`: a catalog write in its driver, and any other in `check_open`.
"""

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol

from jjq.base.blocking import before_blocking
from jjq.errors import StoreClosed, StoreReadOnly

_keeps_format = contextvars.ContextVar("keeps_format", default=False)


@contextlib.contextmanager
def keeping_format() -> Iterator[None]:
    """Lets the block write without raising the store's format.

    It is for the bookkeeping of opens and reads, and may store only what every earlier format allows.
    """
    token = _keeps_format.set(True)
    try:
        yield
    finally:
        _keeps_format.reset(token)


class FormatUpgrade(Protocol):
    """Raises the format of one store. Several processes and threads may run it at once."""

    def stored_format(self) -> int:
        """Reads the store's format as it is now."""

    def is_done(self) -> bool: ...

    def run(self) -> None:
        """Raises the format atomically and durably, or raises StoreFormat while an earlier release uses the store."""


@dataclass(slots=True)
class Lifecycle:
    location: str
    read_only: bool
    closed: bool = False
    pending_upgrade: FormatUpgrade | None = None  # until this handle knows that the store has the current format

    def check_open(self, write: bool = False) -> None:
        """Raises StoreClosed or, with `write`, StoreReadOnly. With `write`, it also calls `raise_format`."""
        if self.closed:
            raise StoreClosed(f"the store at {self.location} was closed; open it again with jjq.open")
        if write and self.read_only:
            raise StoreReadOnly(f"the store at {self.location} is read-only")
        if write and self.pending_upgrade is not None:
            self.raise_format()

    def raise_format(self) -> None:
        """Gives the store the current format, if it has an earlier one. Raises StoreFormat; see `FormatUpgrade.run`."""
        upgrade = self.pending_upgrade
        if upgrade is None or _keeps_format.get():
            return
        before_blocking()
        with keeping_format():  # the upgrade is a write too
            upgrade.run()
        self.pending_upgrade = None

    def has_earlier_format(self) -> bool:
        """Whether no process has raised the store's format yet."""
        upgrade = self.pending_upgrade
        if upgrade is not None and upgrade.is_done():
            self.pending_upgrade = None
        return self.pending_upgrade is not None


class OnFirstUse[Key, Value](dict[Key, Value]):
    """Calls `add`, which inserts and returns the value, for a missing key. A dict keeps lookups cheap for pushes."""

    def __init__(self, add: Callable[[Key], Value]) -> None:
        super().__init__()
        self._add = add

    def __missing__(self, key: Key) -> Value:
        return self._add(key)
