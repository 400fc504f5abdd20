"""What every reader does: keep a position, record each read, and start again after an error."""

import time
from collections.abc import Iterable
from typing import Any

from tests.histories.clients import DISCONNECTED, Client
from tests.histories.history import Change, Read, View
from tests.histories.rows import KEYED, METADATA, RAW, SCHEMA, SHAPES, columns_of, record_of, row_of


class Reader(Client):
    guarantee: str
    view: View
    shapes = SHAPES
    binds_handle = False  # see `Read`
    is_consumer = False  # the store knows its position
    can_start_at_end = False
    is_ordered = True  # unless it reads a keyed table
    since: float | None = None  # when its position was current, if that was before its last read

    def __init__(self, seed: object, from_end: bool | None = None) -> None:
        super().__init__(type(self).__name__, seed)
        self.run = 0
        self.start_again(from_end)

    def start_again(self, from_end: bool | None = None) -> None:
        self.run, self.failures = self.run + 1, 0
        self.from_end = self.can_start_at_end and (self.random.random() < 0.5 if from_end is None else from_end)
        self.position: Any = None
        self.replica: list[dict[str, Any]] = []

    @property
    def start(self) -> str:
        return "latest" if self.from_end else "earliest"

    def read(self) -> Iterable[Any]:
        """Returns or yields the rows that `view` asks for, and moves `position`, which is None at first."""
        raise NotImplementedError

    def step(self) -> None:
        """Reads once. After an error it tries the same position again, which must not hide a loss, and then a new one."""
        if self.failures > (self.position is not None):
            self.start_again()
        if self.position is None or self.failures or self.random.random() < 0.3:
            self.close_handle()
        fields = {
            name: getattr(self, name) for name in ("view", "guarantee", "run", "from_end", "binds_handle", "since")
        }
        with self.recording(Read(client=self.name, name=f"at {self.position}", **fields)) as call:
            call.is_ordered = self.is_ordered and (
                self.site.shape != KEYED or self.view in (View.RECORDS, View.REPLICA)
            )
            self.collect(call, self.read())
        if call.error == DISCONNECTED:  # it keeps its position until the broker is back
            self.close_handle()
            time.sleep(0.05)
        else:
            self.failures = self.failures + 1 if call.error else 0

    def apply(self, changes: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
        """Applies a feed to the replica.

        A removal takes every copy of its row, as in a keyed copy, so a restore that inserts first loses the row. If the
        row is not there, the replica gets it twice.
        """
        for change in changes:
            row = record_of(change, self.site.shape).row
            is_removal = change["_change_type"] in ("delete", "update_preimage")
            self.current.changes.append(Change(row, is_removal))
            if not is_removal:
                self.replica.append(change)
                continue
            others = [fields for fields in self.replica if row_of(fields) != row]
            is_missing = len(others) == len(self.replica)
            self.replica = others + [columns_of(change)] * 2 if is_missing else others
        return self.replica

    @property
    def spark_columns(self) -> dict[str, str]:
        if self.site.shape == RAW:
            return {"includeHeaders": "true"}
        return {"columns": ",".join(SCHEMA), "metadata": ",".join(METADATA)}
