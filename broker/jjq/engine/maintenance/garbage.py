"""Decides how long obsolete files stay, and removes them.

A file whose records have expired or were deleted stays for `GRACE_US`, so that planned reads can finish. A local file
that was only rewritten stays for `REWRITTEN_GRACE_US`, because its readers plan again and get the same rows.
"""

import itertools

from jjq.config import GRACE_US, REWRITTEN_GRACE_US
from jjq.errors import StoreError
from jjq.storage.context import Context
from jjq.storage.upkeep import Housekeeping, MaintenanceRun

_BATCH_ROWS = 1000  # rows dropped per transaction


class GarbageCollector:
    """The garbage collection of one maintenance run."""

    def __init__(self, context: Context, housekeeping: Housekeeping, run: MaintenanceRun) -> None:
        self._context = context
        self._housekeeping = housekeeping
        self._run = run
        self._grace_us = GRACE_US if run.grace_us is None else run.grace_us
        self._removes_promptly = run.grace_us is None and not housekeeping.writes_to_bucket

    def dropped_due_at(self) -> int:
        """When files that are dropped now may be deleted. `collect` applies a grace period shorter than the default."""
        if self._grace_us <= 0:
            return self._context.now_us()
        return self._context.now_us() + max(GRACE_US, self._grace_us)

    def rewritten_due_at(self) -> int:
        """When files that are rewritten now may be deleted."""
        if self._removes_promptly:
            return self._context.now_us() + REWRITTEN_GRACE_US
        return self.dropped_due_at()

    def collect(self) -> None:
        """Remove the files whose grace period has ended."""
        if self._grace_us <= 0:
            self.collect_all()
        else:
            self._collect(self._run.now() + GRACE_US - self._grace_us)

    def collect_rewritten(self) -> None:
        """Remove the rewritten files without waiting for their grace period."""
        self._collect(self._run.now() + REWRITTEN_GRACE_US)

    def collect_all(self) -> None:
        self._collect(None)

    def drop_spent_links(self) -> None:
        """Forgets the tables of deleted topics whose files have all gone; see `catalog/file_links.py`."""
        links = self._context.catalog.links
        grace_us = self._grace_us
        if not links.may_have_spent(self._run.now() - grace_us):
            return
        if self._run.grace_us is None and self._context.cold.is_set():
            grace_us = (
                self._context.cold.grace_us()
            )  # until then, most links are needed, so the search would be in vain
        links.drop_spent(self._run.now() - grace_us)

    def _collect(self, due_by: int | None) -> None:
        """Removes the obsolete files that are due by the time `due_by`, or all of them if that is None."""
        history = self._context.catalog.history
        due_keys = self._context.catalog.garbage(due_by)
        if self._run.may_remove is not None:
            due_keys = list(filter(self._run.may_remove, due_keys))
        self._housekeeping.begin_collection()
        for keys in itertools.batched(due_keys, _BATCH_ROWS, strict=False):
            # The row of a staged file outlives it, because the row is what rejects a second commit of that file.
            staged_keys = {key for key in keys if self._removes_promptly and self._housekeeping.was_staged(key)}
            removed_keys = {key for key in keys if self._remove(key)}
            if removed_keys & staged_keys:
                self._postpone(removed_keys & staged_keys)
            if removed_keys - staged_keys:
                history.drop_garbage(sorted(removed_keys - staged_keys))

    def _postpone(self, keys: set[str]) -> None:
        with self._context.catalog.driver.write(durable=False) as tx:
            tx.run_many("postpone_garbage", [{"path": key, "delay": GRACE_US} for key in keys])

    def _remove(self, key: str) -> bool:
        try:
            return self._housekeeping.remove_garbage(key)
        except StoreError as error:
            if str(error) not in self._run.report.errors:  # a run may collect several times
                self._run.report.errors.append(str(error))
            return False
