"""What a write plan needs from a store."""

from collections.abc import Sequence
from typing import Any, Protocol, Unpack

from jjq.access.read_point import ReadPoint
from jjq.access.stage import Stage
from jjq.api.backend import Backend
from jjq.api.settings import TopicSettings
from jjq.api.topic import Topic
from jjq.errors import TopicDeleted
from jjq.history.versions import Change, WriteDetails
from jjq.model import Commit, StagedFile, TopicOffsets, is_hidden
from jjq.plans.preconditions import Precondition, check_same_table

DATABASE_BYTES = 8 << 20  # of one commit; a shared store gets larger ones as objects

type StageOwner = tuple[str, int] | None  # the writer and batch, by which maintenance recognises abandoned files


class WriteStore(Protocol):
    """These methods are documented in `Store`, which is in a higher layer."""

    @property
    def backend(self) -> Backend: ...
    def topic(self, name: str) -> Topic: ...
    def topic_by_id(self, topic_id: str) -> Topic: ...
    def delete_topic(self, name: str) -> None: ...
    def draft_topic(
        self,
        name: str,
        *,
        mode: str,
        partitions: int | None = None,
        schema: Any = None,
        **settings: Unpack[TopicSettings],
    ) -> Topic: ...
    def stage(self, *, owner: StageOwner = None, inline_bytes: int = 0) -> Stage: ...
    def discard(self, staged: Sequence[StagedFile]) -> None: ...
    def commit(
        self,
        staged: Sequence[StagedFile],
        writer_id: str | None = None,
        batch_id: int | None = None,
        query_id: str | None = None,
        *,
        run_id: str | None = None,
        rows_may_differ: bool = False,
        read_at: Sequence[ReadPoint] = (),
        change: Change | None = None,
        details: WriteDetails | None = None,
    ) -> Commit: ...
    def swap_topic(
        self,
        draft: Topic | str,
        *,
        expected: TopicOffsets | None = None,
        writer_id: str | None = None,
        batch_id: int | None = None,
        query_id: str | None = None,
        run_id: str | None = None,
        staged: Sequence[StagedFile] = (),
        change: Change | None = None,
        details: WriteDetails | None = None,
    ) -> Topic: ...


def topic_at(store: WriteStore, point: ReadPoint) -> Topic:
    """Opens the topic of a read point. Raises CommitConflict if it is gone or fails `check_same_table`."""
    try:
        topic = store.topic_by_id(point.topic_id)
    except TopicDeleted as error:
        raise Precondition.SAME_TOPIC.conflict(point.topic) from error
    if is_hidden(topic.name):
        raise Precondition.SAME_TOPIC.conflict(point.topic)
    check_same_table(topic, point)
    return topic
