"""The topic metadata that encoding and appending need."""

from dataclasses import dataclass
from typing import Protocol

import pyarrow as pa

from jjq.format.row_codec import RowCodec
from jjq.format.row_template import SingleRowTemplate
from jjq.format.template import RowsTemplate


@dataclass(frozen=True, slots=True)
class LogSettings:
    """Topic settings for appending. They are reloaded whenever the active file changes."""

    topic_name: str
    schema_version: int
    partitions: int  # an append that was routed among fewer is refused; see `min_partition_count`
    sync: str
    sync_interval_ms: int
    segment_bytes: int
    segment_rows: int | None
    segment_age_us: int | None
    template: RowsTemplate | None  # None for a topic with a schema


class TopicMetadataSource(Protocol):
    """A topic's settings and immutable schema versions. `settings` reads the catalog and may raise TopicDeleted."""

    def settings(self, *, appending: bool = False) -> LogSettings: ...
    def physical_schema(self, version: int) -> pa.Schema: ...
    def template(self, version: int) -> RowsTemplate | None: ...
    def row_codec(self, version: int) -> RowCodec: ...
    def row_template(self, version: int) -> SingleRowTemplate | None: ...
