"""Runs the independent parts of a correction: in a loop, or on a cluster if the caller has provided one.

A part is a picklable function of a store, and returns a result whose size does not depend on the rows. It may run twice,
so it may only stage files. Maintenance removes the files of an attempt whose result is lost.
"""

from __future__ import annotations

import contextlib
import io
import logging
import pickle
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, TypeVar

from jjq.api.topic import Topic
from jjq.errors import JjqError
from jjq.model import DRAFT_PREFIX, Slice
from jjq.plans.preconditions import Precondition
from jjq.plans.target import WriteStore
from jjq.scans.dividing import Divided

Result = TypeVar("Result")
Work = Callable[[WriteStore], Result]
Cluster = Callable[[Sequence[bytes]], Sequence[bytes]]  # passes each payload to `run_payload`, in any process
MIN_SENT_PARTS = 3  # fewer end sooner in a loop
_NO_PYTHON = pickle.dumps((None, "an executor cannot start Python with jjq"))  # stands for an empty reply
_cluster = ContextVar[Cluster | None]("cluster", default=None)
_log = logging.getLogger("jjq.topic")


def divide_slices(tasks: Sequence[Divided], weight: Callable[[Divided, Slice], int], limit: int) -> list[list[Divided]]:
    """Divide the tasks' slices, in order, into groups that each weigh about `limit`."""
    groups: list[list[tuple[Divided, list[Slice]]]] = []
    free_weight = 0
    for task in tasks:
        for log_slice in task.pieces:
            slice_weight = weight(task, log_slice)
            if not groups or (slice_weight > 0 and free_weight < slice_weight / 2 and free_weight < limit):
                groups.append([])
                free_weight = limit
            if not groups[-1] or groups[-1][-1][0] is not task:
                groups[-1].append((task, []))
            groups[-1][-1][1].append(log_slice)
            free_weight -= slice_weight
    return [[limited_to(task, slices) for task, slices in group] for group in groups]


def limited_to(task: Divided, slices: Sequence[Slice]) -> Divided:
    """Return a task that reads some consecutive slices, and does not describe the others."""
    return replace(task, part=task.only(slices), pieces=slices)


@contextlib.contextmanager
def using_cluster(cluster: Cluster) -> Iterator[None]:
    token = _cluster.set(cluster)
    try:
        yield
    finally:
        _cluster.reset(token)


def run_all(store: WriteStore, parts: Sequence[Work[Result]], *, may_send: bool = True) -> Iterator[Result]:
    """Yield the parts' results in order.

    A part that the cluster could not run is run here. It then raises the same error as in a loop, or it succeeds, as
    when only this machine can open the store.
    """
    cluster = _cluster.get()
    if cluster is None or not may_send or len(parts) < MIN_SENT_PARTS:
        yield from (part(store) for part in parts)
        return
    reasons = []
    for part, reply in zip(parts, cluster([_pickle(part) for part in parts]), strict=True):
        result, reason = pickle.loads(reply or _NO_PYTHON)  # noqa: S301 - from `run_payload`
        if reason is not None:
            result = part(store)
            reasons.append(reason)
        yield result
    if reasons:
        _log.warning("the driver did the work of %d of %d tasks: %s", len(reasons), len(parts), reasons[0])


def run_payload(open_store: Callable[[], WriteStore], payload: bytes) -> bytes:
    """Run a part that `run_all` has sent, and return the reply."""
    try:
        store = open_store()
        return pickle.dumps((_TopicUnpickler(store, payload).load()(store), None))
    except JjqError as error:
        return pickle.dumps((None, error.message))


def _pickle(part: Work[Any]) -> bytes:
    _TopicPickler(payload := io.BytesIO()).dump(part)
    return payload.getvalue()


class _TopicPickler(pickle.Pickler):
    def persistent_id(self, value: object) -> tuple[str, str, int] | None:
        return (value.id, value.name, value.schema_version) if isinstance(value, Topic) else None


class _TopicUnpickler(pickle.Unpickler):
    """Opens the topics that a part refers to."""

    def __init__(self, store: WriteStore, payload: bytes) -> None:
        super().__init__(io.BytesIO(payload))
        self._store = store

    def persistent_load(self, reference: tuple[str, str, int]) -> Topic:
        topic_id, name, schema_version = reference
        topic = self._store.topic(name) if name.startswith(DRAFT_PREFIX) else self._store.topic_by_id(topic_id)
        if (topic.id, topic.schema_version) != (topic_id, schema_version):
            raise Precondition.SAME_DEFINITION.conflict(name)
        return topic
