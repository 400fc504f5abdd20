"""Gives a topic the rows that it had at an earlier time."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa

from jjq.api.read_point import ReadPoint, last_emptied
from jjq.api.tables import history
from jjq.api.tables.as_of import ends_as_of
from jjq.api.topic import Topic
from jjq.api.writes.copies import Records, stage_records
from jjq.api.writes.corrections import Correction, noting_keys, warn_of_retention, was_trimmed
from jjq.api.writes.plan import ChangeRows, Swap
from jjq.api.writes.preconditions import check_may_change
from jjq.base.checks import short_repr
from jjq.base.clock import format_duration, iso
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, without_deleted
from jjq.errors import DataLoss, InvalidArgument, TopicDeleted
from jjq.format.sealed import rebatch
from jjq.model import SWAP, PartitionOffsets, StagedFile, visible_name
from jjq.reports import Progress, no_progress
from jjq.start import At, parse

_CHUNK_BYTES = 64 << 20  # each comparison with the changed keys visits all of them
_STRUCTURE = ("key", "sequence_by", "cleanup_policy", "timestamps")


class _Replaced(Topic):
    """A replaced topic. An ordinary handle refuses to report its offsets, so that readers notice the replacement."""

    def __init__(self, topic: Topic) -> None:
        super().__init__(topic._log, topic.row)
        try:
            self.segments(0)
        except TopicDeleted:  # the swap of such a broker would not keep this topic's large objects
            self.refresh()
            raise InvalidArgument("this broker is too old to restore from a replaced topic; upgrade it") from None
        self._offsets = []
        ends = self.past_state(self.row.named_at + 1).ends
        intact = self._log.plan_intact({partition: (0, end) for partition, end in enumerate(ends) if end})
        for partition, end in enumerate(ends):
            slices = intact.get(partition) or self.plan(partition, 0, end, skip_lost=True)
            start, lineage = (slices[0].start, slices[0].lineage) if slices else (end, 0)
            self._offsets.append(PartitionOffsets(partition, start, end, lineage))

    def offsets(self) -> list[PartitionOffsets]:
        return self._offsets


class Restore:
    """The earlier state is that of `source`, the topic itself or the one that it replaced, at the offsets `ends`."""

    def __init__(self, correction: Correction, time: Any) -> None:
        self._store, self._topic, self._point = correction.store, correction.topic, correction.point
        topic, now = self._topic, self._topic._source.now_us()
        if isinstance(time, ReadPoint):
            self.source = self._topic_of(time)
            self.ends = dict.fromkeys(range(self.source.partitions), 0) | time.ends
        elif isinstance(time, Mapping) and all(type(offset) is int for offset in time.values()):
            self.source, self.ends = topic, topic.resolve(time, end=True)
        elif not isinstance(at := parse(time, "time", now), At):
            raise InvalidArgument(f"restore to a time or to end offsets by partition, not to {short_repr(time)}")
        elif at.us > now:
            raise InvalidArgument(f"{iso(at.us)} is in the future; the store's clock shows {iso(now)}")
        else:
            self.source = self._topic_at(at.us)
            self.ends = _ends_at(self.source, at.us)
        offsets = self.source.offsets()
        for bounds in offsets:
            if (end := self.ends[bounds.partition]) < bounds.start:
                raise _too_early(
                    topic, f"offset {bounds.start} of partition {bounds.partition}", bounds.partition, end, bounds.start
                )
        self._places = {bounds.partition: (self.ends[bounds.partition], bounds.lineage) for bounds in offsets}

    @property
    def changes_nothing(self) -> bool:
        return self.source is self._topic and all(self.ends[p] >= end for p, end in self._point.ends.items())

    @property
    def replaces_topic(self) -> bool:
        """With `sequence_by`, appended older values would lose to the current ones."""
        return self.source is not self._topic or not self._topic.key or bool(self._topic.config.sequence_by)

    def _topic_of(self, point: ReadPoint) -> Topic:
        topic = self._topic
        if point.topic_id != topic.id:
            if point.topic_id != topic.describe().get("replaced", {}).get("id"):
                raise InvalidArgument(
                    f"the read point is neither of topic {topic.name!r} nor of the one that it replaced"
                )
            topic = _Replaced(self._store.topic_by_id(point.topic_id))
        if point.emptied_at != last_emptied(topic.row) or was_trimmed(topic, point):
            raise _too_early(topic, "records were removed from it")
        for bounds, (end, lineage) in zip(topic.offsets(), point.places, strict=False):
            if lineage != bounds.lineage and topic.reader.check_lineage(bounds.partition, end, lineage) is not None:
                raise _too_early(topic, "it lost records in a failover, restore or power cut", bounds.partition)
        return topic

    def _topic_at(self, time_us: int) -> Topic:
        """The topic that had the name. After a revert, the replaced topic is the newer of the two."""
        topic = self._topic
        if time_us < topic.row.config.get(SWAP, {}).get("swapped_at", 0) and (kept := topic.describe().get("replaced")):
            both = [topic, _Replaced(self._store.topic_by_id(kept["id"]))]
        else:
            both = [topic]
        if not (begun := [candidate for candidate in both if history.replaced_at(candidate) <= time_us]):
            raise _too_early(topic, f"its replacement at {iso(min(map(history.replaced_at, both)))}")
        return max(begun, key=history.replaced_at)

    def run(self, progress: Progress = no_progress) -> None:
        if self.changes_nothing:
            return
        check_may_change(self._topic)
        store, files = self._store, list[StagedFile]()
        plan = self._begin_swap() if self.replaces_topic else ChangeRows(self._point)
        with plan.aborting(store, files):
            if isinstance(plan, Swap):
                records = Records(self.source, self._places, False, progress).read_whole()
                stage_records(store, store.topic(plan.draft), records, files)
            else:
                stage_records(store, self._topic, self._reversed_changes(progress), files)
            plan.commit(store, files)
        if self.replaces_topic:
            warn_of_retention(self._topic)

    def _begin_swap(self) -> Swap:
        """Also restores the columns and partitions, and the settings if the replacement changed the kind of topic."""
        topic, source = self._topic, self.source
        schema = without_deleted(source.schema) if source.key else source.schema
        mode, settings = "overwrite", {}
        if (schema is None) != (topic.schema is None) or any(
            getattr(source.config, name) != getattr(topic.config, name) for name in _STRUCTURE
        ):
            mode = "replace"
            for name, value in source.config.to_dict().items():
                settings[name.removesuffix("_us")] = format_duration(value) if value and name.endswith("_us") else value
        return Swap.begin(
            self._store, topic.name, mode, self._point, schema=schema, partitions=source.partitions, **settings
        )

    def _reversed_changes(self, progress: Progress) -> Iterator[pa.RecordBatch]:
        """For each key that has changed, its earlier row or else a delete."""
        topic, now, restored = self._topic, self._point.ends, list[pa.Array]()
        changed = topic.read(self.ends, now, [], ["_key"]).read_all()["_key"].unique()
        earlier = rebatch(Records(topic, self._places, True, progress).read_whole(), _CHUNK_BYTES)
        yield from noting_keys((batch.filter(pc.is_in(batch["_key"], changed)) for batch in earlier), restored)
        rows = topic.read(self.ends, now, topic.key, ["_key"], latest_by_key=True).read_all()
        added = rows.filter(pc.invert(pc.is_in(rows["_key"], pa.chunked_array(restored, pa.binary()))))
        yield from added.append_column(DELETED, pa.repeat(True, len(added))).to_batches()


def _ends_at(topic: Topic, time_us: int) -> dict[int, int]:
    ends = ends_as_of(topic, time_us, with_base=True)
    if topic.config.timestamps == "producer" and any(segment.appended_at > time_us for segment in topic.segments()):
        raise InvalidArgument(
            f"topic {visible_name(topic.name)!r} has producer timestamps, which do not say when its records were "
            "written; restore it to its end offsets at that time, or delete the wrong rows by a condition"
        )
    if not any(ends) and time_us < topic.created_at:
        raise _too_early(topic, f"its creation at {iso(topic.created_at)}")
    return dict(enumerate(ends))


def _too_early(topic: Topic, limit: str, partition: int = 0, asked: int = 0, earliest: int = 0) -> DataLoss:
    name = visible_name(topic.name)
    return DataLoss(
        f"topic {name!r} cannot be restored to a state before {limit}; nothing was changed",
        topic=name,
        partition=partition,
        asked=asked,
        earliest=earliest,
        lost=earliest - asked,
    )
