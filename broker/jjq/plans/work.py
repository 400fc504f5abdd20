"""Runs the independent parts of a correction: in a loop, or on a cluster if the caller has provided one.

A part is a picklable function of a store, and returns a small result: never rows, and at most a bit for each. It may run
twice, so it may only stage files. The files of an attempt whose result is lost are removed when `using_cluster` ends.
"""

import contextlib
import io
import logging
import pickle
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

from jjq.api.topic import Topic
from jjq.errors import JjqError
from jjq.model import DRAFT_PREFIX, Slice
from jjq.plans.preconditions import Precondition
from jjq.plans.statements import end_statement, in_statement
from jjq.plans.target import WriteStore
from jjq.scans.dividing import Divided

type Work[Result] = Callable[[WriteStore], Result]
Cluster = Callable[[Sequence[bytes]], Sequence[bytes]]  # passes each payload to `run_payload`, in any process
MIN_SENT_PARTS = 3  # fewer end sooner in a loop
_NO_PYTHON = pickle.dumps((None, "an executor cannot start Python with jjq"))  # stands for an empty reply
_log = logging.getLogger("jjq.topic")


@dataclass
class _ClusterStatement:
    """The parts that one block sends to a cluster."""

    cluster: Cluster
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    store: WriteStore | None = None  # None until a part is sent
    topic_ids: set[str] = field(default_factory=set)  # of all topics that the parts refer to

    def run(self, store: WriteStore, parts: Sequence[Work[Any]]) -> Sequence[bytes]:
        self.store = store
        return self.cluster([self._pickle(part) for part in parts])

    def _pickle(self, part: Work[Any]) -> bytes:
        payload = io.BytesIO()
        _TopicPickler(payload, self.topic_ids).dump((self.id, part))
        return payload.getvalue()


_statement = ContextVar[_ClusterStatement | None]("statement", default=None)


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
    """Send the parts of a block's corrections to a cluster. The block must also commit their files."""
    statement = _ClusterStatement(cluster)
    token = _statement.set(statement)
    try:
        yield
    finally:
        _statement.reset(token)
        if statement.store is not None:
            end_statement(statement.store, statement.id, statement.topic_ids)


def run_all[Result](
    store: WriteStore, parts: Sequence[Work[Result]], *, min_sent_parts: int = MIN_SENT_PARTS
) -> Iterator[Result]:
    """Yield the parts' results in order. They go to the cluster only if there are at least `min_sent_parts`.

    A part that the cluster could not run is run here. It then raises the same error as in a loop, or it succeeds, as
    when only this machine can open the store.
    """
    statement = _statement.get()
    if statement is None or len(parts) < min_sent_parts:
        yield from (part(store) for part in parts)
        return
    reasons = []
    for part, reply in zip(parts, statement.run(store, parts), strict=True):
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
        statement_id, part = _TopicUnpickler(store, payload).load()
        return pickle.dumps((part(in_statement(store, statement_id)), None))
    except JjqError as error:
        return pickle.dumps((None, error.message))


class _TopicPickler(pickle.Pickler):
    """Replaces topics with references, and adds their IDs to `topic_ids`."""

    def __init__(self, payload: io.BytesIO, topic_ids: set[str]) -> None:
        super().__init__(payload)
        self._topic_ids = topic_ids

    def persistent_id(self, value: object) -> tuple[str, str, int] | None:
        if not isinstance(value, Topic):
            return None
        self._topic_ids.add(value.id)
        return value.id, value.name, value.schema_version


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
