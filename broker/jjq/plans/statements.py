"""Removes the files of a statement's lost attempts.

A cluster may run a task twice, or kill it, and the driver then never learns of that attempt's files. Tasks therefore stage
their files under the statement's random ID, and the driver ends the statement after its commit or failure:

- The end removes the uncommitted files that exist by then.
- An attempt that goes on writing fails, and removes its own files.
- Maintenance removes those of an attempt that is killed before it notices.
"""

import logging
from collections.abc import Iterable
from typing import Any, cast

from jjq.access.stage import Stage
from jjq.errors import JjqError
from jjq.plans.target import StageOwner, WriteStore

_log = logging.getLogger("jjq.topic")


class _StoreInStatement:
    def __init__(self, store: WriteStore, statement_id: str) -> None:
        self._store = store
        self._statement_id = statement_id

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def stage(self, *, default_partition: int = 0, owner: StageOwner = None, inline_bytes: int = 0) -> Stage:
        return self._store.backend.stage(default_partition, owner, inline_bytes, self._statement_id)


def in_statement[StoreType: WriteStore](store: StoreType, statement_id: str) -> StoreType:
    """Return a store for a task, whose stages belong to the statement."""
    return cast(StoreType, _StoreInStatement(store, statement_id))


def end_statement(store: WriteStore, statement_id: str, topic_ids: Iterable[str]) -> None:
    """Remove the statement's uncommitted files. A failure is only logged, because the statement's outcome stands."""
    try:
        store.backend.end_statement(statement_id, sorted(set(topic_ids)))
    except JjqError as error:
        _log.warning("any files of this write's failed or speculative tasks are left for maintenance: %s", error)
