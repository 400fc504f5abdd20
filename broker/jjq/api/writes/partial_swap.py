"""An overwrite by condition of a topic without a key, for a writer that stages only the new rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa

from jjq.api.writes.corrections import Correction
from jjq.api.writes.plan import ALL_ROWS, Swap, WriterBatch, check_within
from jjq.api.writes.target import WriteStore
from jjq.filters.predicates import Predicate, paths
from jjq.filters.pruning import Filter
from jjq.model import Commit, StagedFile


@dataclass(frozen=True)
class PartialSwap(Swap):
    """Its commit copies the records at `read_at` that do not match `replaces`. A new topic has no `read_at`."""

    replaces: Predicate = ALL_ROWS

    def admit(self, rows: pa.Table, key: Sequence[str], inserted: pa.Array | None = None) -> list[pa.Array]:
        check_within(rows, self.replaces)
        return []

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        keys: Sequence[pa.Array] = (),
    ) -> Commit:
        copies: list[StagedFile] = []
        with self.aborting(store, copies):
            if self.read_at is not None:
                where = Filter(self.replaces, {path[0]: path[0] for path in paths(self.replaces)})
                Correction(store, store.topic(self.read_at.topic), self.read_at).copy_remaining(self, where, copies)
            return super().commit(store, [*copies, *files], batch)
