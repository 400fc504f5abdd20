"""What the first use of a DataFrame of `format("jjq")` fixes. The adapter keeps its JSON as the DataFrame's moment."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from jjq import PartitionOffsets, ReadPoint, Topic
from jjq.access.read_point import own_read_point
from pyspark_jjq.read.layouts import Layout, OffsetRun
from pyspark_jjq.read.offsets import StreamOffsets


@dataclass(frozen=True)
class FixedTopic:
    """A topic at a DataFrame's first use. `start` and `end` have the read's range in each partition of `offsets`."""

    id: str
    name: str
    origin: str
    emptied_at: int
    redacted_at: int
    offsets: Sequence[PartitionOffsets]
    start: Sequence[int]
    end: Sequence[int]
    is_past: bool  # an earlier version, with which an overwrite is meant to undo the later ones

    def read_point(self) -> ReadPoint:
        end_positions = tuple((offsets.end, offsets.lineage) for offsets in self.offsets)
        start_sum = sum(offsets.start for offsets in self.offsets)
        return ReadPoint(
            self.id, self.name, end_positions, self.emptied_at, removed=start_sum, redacted_at=self.redacted_at
        )


@dataclass(frozen=True)
class FirstUse:
    topics: Sequence[FixedTopic] = ()  # none with liveRead
    without_point: Sequence[str] = ()  # the table IDs of the topics that are read with liveRead or assign
    starting: str | None = None  # the times that relative boundaries had
    ending: str | None = None
    latest_by_key: bool = False  # by its option, or as the default for a keyed topic
    with_base: bool = False
    # The JSON of StreamOffsets with the starts of the change feeds that begin in a replaced topic.
    route_starts: Mapping[str, Any] = field(default_factory=StreamOffsets({}).to_json)
    layout: Layout = ()  # of the tasks that follow those of such routes
    is_small: bool = False  # reading all rows takes less time than planning a pruned read

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, moment: Mapping[str, Any]) -> FirstUse:
        topics = [
            FixedTopic(**topic | {"offsets": [PartitionOffsets(**fields) for fields in topic["offsets"]]})
            for topic in moment.get("topics", ())
        ]
        layout = [[OffsetRun(*run) for run in task] for task in moment.get("layout", ())]
        return replace(cls(**moment), topics=topics, layout=layout)

    def read_points(self, topic: Topic) -> list[ReadPoint | None]:
        """Return where the DataFrame has read a topic, or None if that is not known."""
        if topic.row.table_id in self.without_point:
            return [None]
        table_reads = (read for read in self.topics if read.origin == topic.row.table_id)
        return [own_read_point(topic) if read.is_past else read.read_point() for read in table_reads]
