"""Runs the same work on several partitions, so that they share each round of syncs and each catalog transaction.

The work on one partition is a generator of steps. It yields what must be durable before it continues, and a failure
is raised at that `yield`. Generators hold no locks, because an interrupt can leave one unfinished.
"""

import contextlib
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from jjq.base.blocking import before_blocking
from jjq.catalog.base import Catalog
from jjq.catalog.rows import Statements
from jjq.errors import JjqError
from jjq.system import syncs


class CatalogWrite(NamedTuple):
    """A part of a durable transaction."""

    catalog: Catalog
    apply: Callable[[Statements], object]


type Step = list[syncs.SyncTarget] | CatalogWrite
type Steps[Result] = Generator[Step, None, Result]
type Failure = OSError | JjqError


def run[Result](steps: Steps[Result]) -> Result:
    """Run a generator of steps to its end, and return its result.

    Each step is a catalog write or a list of files to sync. If a step fails, its error is thrown into the generator.
    """
    try:
        step = next(steps)
        while True:
            try:
                before_blocking()
                if isinstance(step, CatalogWrite):
                    _commit([step])
                else:
                    syncs.sync_all(step)
            except (OSError, JjqError) as error:
                step = steps.throw(error)
            else:
                step = next(steps)
    except StopIteration as stop:
        result: Result = stop.value
        return result
    finally:
        steps.close()


def run_together[Key, Result](work: Mapping[Key, Steps[Result]]) -> tuple[dict[Key, Result], dict[Key, Failure]]:
    """Run several partitions' generators of steps, combining their syncs and their catalog transactions.

    Returns the results of the generators that finished, and the errors of those that failed.
    """
    results: dict[Key, Result] = {}
    failures: dict[Key, Failure] = {}
    waiting_steps: dict[Key, Step] = {}
    syncs_by_key: dict[Key, list[syncs.Sync]] = {}

    def advance(key: Key, error: BaseException | None) -> None:
        waiting_steps.pop(key, None)
        try:
            waiting_steps[key] = next(work[key]) if error is None else work[key].throw(error)
        except StopIteration as stop:
            results[key] = stop.value
        except (OSError, JjqError) as failure:
            failures[key] = failure

    try:
        for key in work:
            advance(key, None)
        while waiting_steps:
            # Syncs go first, so that partitions with more steps catch up and join the transaction.
            syncs_by_key = {
                key: [*map(syncs.Sync, step)] for key, step in waiting_steps.items() if isinstance(step, list)
            }
            if syncs_by_key:
                syncs.run_round([*step_syncs for step_syncs in syncs_by_key.values()])
                for key, step_syncs in syncs_by_key.items():
                    advance(key, _first_error(step_syncs))
                continue
            error = None
            try:
                _commit([step for step in waiting_steps.values() if isinstance(step, CatalogWrite)])
            except (OSError, JjqError) as failure:
                error = failure
            for key in list(waiting_steps):
                advance(key, error)
    except BaseException:
        # The kernel reports a failed sync only once, so its partition must learn of it despite the interrupt.
        for key, step_syncs in syncs_by_key.items():
            if (sync_error := _first_error(step_syncs)) is not None:
                with contextlib.suppress(Exception):
                    work[key].throw(sync_error)
        for steps in work.values():
            steps.close()
        raise
    return results, failures


def _first_error(step_syncs: Iterable[syncs.Sync]) -> Any:
    return next((sync.error for sync in step_syncs if sync.error is not None), None)


def _commit(writes: Sequence[CatalogWrite]) -> None:
    with writes[0].catalog.driver.write(durable=True) as tx:
        for write in writes:
            write.apply(tx)
