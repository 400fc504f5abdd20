"""Repeats a correction that has lost to another, if the result is as though it had started later.

Loads of different days each copy the topic, and only one copy can be swapped in. The others copy the successor, and keep
the new rows that they have staged. Each repeat follows another writer's success, so some load always makes progress.
"""

import contextlib
from collections.abc import Callable, Iterator

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.errors import CommitConflict, DataLoss, TopicDeleted, TopicNotFound
from jjq.filters.predicates import Predicate
from jjq.model import visible_name
from jjq.plans.gaps import advising_a_copy
from jjq.plans.preconditions import Precondition, discarded_draft_error, may_copy_again, was_trimmed
from jjq.plans.rebasing import rebase
from jjq.plans.target import WriteStore, topic_at

_ATTEMPTS = 100


@contextlib.contextmanager
def replacement_as_conflict(name: str) -> Iterator[None]:
    """Raises CommitConflict if the topic is replaced or deleted while the block uses it, or if its draft is discarded.

    `name` is that of the topic or of its draft.
    """
    topic = visible_name(name)
    try:
        yield
    except TopicDeleted as error:
        if error.outcome is not None or visible_name(error.details.get("topic", topic)) != topic:
            raise
        raise Precondition.SAME_TOPIC.conflict(topic) from error
    except TopicNotFound as error:
        if name == topic and error.details.get("draft_of") != topic:
            raise
        raise discarded_draft_error(topic) from error


@contextlib.contextmanager
def removal_as_conflict(store: WriteStore, point: ReadPoint) -> Iterator[None]:
    """Raises CommitConflict if the block misses records because the topic was emptied or trimmed after `point`."""
    try:
        with advising_a_copy():
            yield
    except DataLoss as error:
        topic = topic_at(store, point)  # raises the conflict for an emptied topic
        if was_trimmed(topic, point):
            raise Precondition.NOT_TRIMMED.conflict(topic.name) from error
        raise


def current_topic_and_point(topic: Topic) -> tuple[Topic, ReadPoint]:
    """Return the topic, or the topic that has replaced it, with its current read point.

    Only a write that has read nothing yet may switch to a replacement in this way.
    """
    while True:
        try:
            topic = topic._fixed_handle()
            if topic.name == visible_name(topic.name):
                return topic, ReadPoint.of(topic)
        except TopicDeleted:
            pass
        if (row := topic.successor_row()) is None:
            raise Precondition.SAME_TOPIC.conflict(visible_name(topic.name))
        topic = Topic(topic._log.for_topic(row), row)


def repeat_on_conflict[Result](
    store: WriteStore,
    point: ReadPoint,
    where: Predicate | None,
    attempt: Callable[[ReadPoint], Result],
    draft: str | None = None,
    *,
    accepts_appends: bool = False,
) -> Result:
    """Call `attempt` with a read point, and retry after conflicts that leave the rows matching `where` unchanged.

    If `where` is None, no conflict is retried. `draft` names the draft with the new rows; there is no retry once it is
    discarded. A delete sets `accepts_appends`, so that its retry also removes the matching rows that were appended
    meanwhile.
    """
    for _ in range(_ATTEMPTS - 1):
        try:
            with replacement_as_conflict(draft or point.topic), removal_as_conflict(store, point):
                return attempt(point)
        except CommitConflict as error:
            next_point = _next_point(store, point, where, error, accepts_appends)
            if next_point is None or not _draft_exists(store, draft):
                raise
            point = next_point
    with replacement_as_conflict(draft or point.topic), removal_as_conflict(store, point):
        return attempt(point)


def _next_point(
    store: WriteStore, point: ReadPoint, where: Predicate | None, error: CommitConflict, accepts_appends: bool
) -> ReadPoint | None:
    """Return the read point at which to retry after a conflict, or None if a retry is not safe."""
    if where is None or not may_copy_again(error):
        return None
    with contextlib.suppress(TopicNotFound, TopicDeleted):
        old_topic = store.topic_by_id(point.topic_id)
        topic, current_point = current_topic_and_point(old_topic)
        has_same_definition = (old_topic.partitions, old_topic.schema_version, old_topic.config) == (
            topic.partitions,
            topic.schema_version,
            topic.config,
        )
        if has_same_definition and current_point != point:
            return rebase(topic.pinned(), [point], where, current_point, accepts_appends=accepts_appends)
    return None


def _draft_exists(store: WriteStore, draft: str | None) -> bool:
    """Return False if the draft has been discarded, as by a redaction or erasure."""
    with contextlib.suppress(TopicNotFound):
        return draft is None or bool(store.topic(draft))
    return False
