"""The settings that the calls of `Store` take as keywords, declared for editors and type checkers.

A choice such as `sync` is a `str` and not a `Literal`, because programs read these values from their own settings.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, TypedDict

from jjq.api.produce.accumulator import PushFuture

type FilePath = str | os.PathLike[str]
type TextPairs = Mapping[str, str | None] | Sequence[Sequence[str | None]]


class TopicSettings(TypedDict, total=False):
    """The settings of `Store.create_topic` and `Store.alter_topic`. `TopicConfig` explains them."""

    key: str | Sequence[str] | None
    sequence_by: str | None
    history: timedelta | str | None
    sync: str
    sync_interval_ms: int
    segment_bytes: int | str
    segment_rows: int | None
    segment_age: timedelta | str | None
    retention: timedelta | str | None
    retention_bytes: int | str | None
    retention_segments: int | None
    retention_waits: bool | Sequence[str]
    local_retention: timedelta | str | None
    local_retention_bytes: int | str | None
    timestamps: str
    compression: str | None
    cleanup_policy: str
    max_record_bytes: int | str
    max_batch_bytes: int | str
    ephemeral: bool
    max_records: int | None
    when_full: str
    kafka_settings: TextPairs
    comment: str | None
    properties: TextPairs
    boot_id: str


class ProducerSettings(TypedDict, total=False):
    """The settings of a `Producer`."""

    linger_ms: float
    batch_bytes: int
    window: int
    delivery_timeout_s: float | timedelta
    on_error: Callable[[PushFuture], object] | None


class PubSubSettings(TypedDict, total=False):
    """The settings of a `PubSub`."""

    decode_responses: bool
    ignore_subscribe_messages: bool


class DecodingOptions(TypedDict, total=False):
    """How values become rows; see `Store.create_pipe`. None stands for the default."""

    epoch_unit: str | None
    timezone: str | None
    max_columns: int | None
    proto: FilePath | bytes | None
    proto_path: FilePath | Iterable[FilePath] | None
    message: str | None


class PipeOptions(DecodingOptions, total=False):
    """The settings of `Store.create_pipe` that are not among its parameters."""

    sequence_by: str | None
    history: timedelta | str | None
    partitions: int | None
    on_error: str | None
    dead_letter: str | None
    placeholder: str | None
    allow_new_columns: bool | None
    decimals: str | None


class PipeChanges(PipeOptions, total=False):
    """The settings of `Store.alter_pipe` and `Store.rebuild_pipe`."""

    format: str | None
    key: str | Sequence[str] | None
    registry: str | None
    schema: Any
