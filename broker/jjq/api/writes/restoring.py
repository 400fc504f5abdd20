"""Gives a topic the rows that it had at an earlier time."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa

from jjq.api.read_point import ReadPoint, last_emptied
from jjq.api.tables import history
from jjq.api.tables.as_of import ends_as_of
from jjq.api.tables.planning import lookup_parts
from jjq.api.topic import Topic
from jjq.api.writes.copies import CARRIED, Records, stage_records
from jjq.api.writes.corrections import Correction
from jjq.api.writes.partial_swap import warn_of_retention
from jjq.api.writes.plan import ChangeRows, Swap
from jjq.api.writes.preconditions import check_may_change, warn_of_unknown_trim, was_trimmed
from jjq.base.checks import short_repr
from jjq.base.clock import format_duration, iso
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, without_deleted
from jjq.config import has_bases
from jjq.errors import DataLoss, InvalidArgument, TopicDeleted
from jjq.format.sealed import rebatch
from jjq.model import SWAP, PartitionOffsets, StagedFile, TableRead, visible_name
from jjq.reports import Progress, no_progress
from jjq.start import At, parse

_CHUNK_BYTES = 64 << 20  # each comparison with the changed keys visits all of them
_LOOKUP_KEYS = 1000  # more keys are found by a scan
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
    """The earlier state is that of `source`, the topic itself or one that it replaced, at the offsets `ends`."""

    def __init__(self, correction: Correction, time: Any) -> None:
        self._store, self._topic, self._point = correction.store, correction.topic, correction.point
        topic, now = self._topic, self._topic._source.now_us()
        if isinstance(time, ReadPoint):
            self.source = self._topic_of(time)
            self.ends = dict.fromkeys(range(self.source.partitions), 0) | time.ends
        elif isinstance(time, Mapping) and all(type(offset) is int for offset in time.values()):
            self.source, self.ends = topic, _checked_ends(topic, time)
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
                raise too_early(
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
            if point.topic_id not in _replaced_ids(topic):
                raise InvalidArgument(
                    f"the read point is neither of topic {topic.name!r} nor of a replaced one that is still kept"
                )
            topic = _Replaced(self._store.topic_by_id(point.topic_id))
        if point.emptied_at != last_emptied(topic.row) or was_trimmed(topic, point):
            raise too_early(topic, "records were removed from it")
        warn_of_unknown_trim(topic, point)
        for bounds, (end, lineage) in zip(topic.offsets(), point.places, strict=False):
            if lineage != bounds.lineage and topic.reader.check_lineage(bounds.partition, end, lineage) is not None:
                raise too_early(topic, "it lost records in a failover, restore or power cut", bounds.partition)
        return topic

    def _topic_at(self, time_us: int) -> Topic:
        """The topic that had the name at that time."""
        topic = self._topic
        if time_us >= (since := topic.row.config.get(SWAP, {}).get("swapped_at", 0)):
            return topic
        possible = []  # topics that are older than their recorded periods, which earlier versions did not store
        for candidate in itertools.chain([topic], map(self._store.topic_by_id, _replaced_ids(topic))):
            state = candidate.row.config.get(SWAP, {})
            periods = state.get("current_during", [])
            if any(start <= time_us < end for start, end in periods):
                possible = [candidate]
                break
            if (
                history.replaced_at(candidate)
                <= time_us
                < (periods[0][0] if periods else state.get("swapped_at", since))
            ):
                possible.append(candidate)
        if not possible:
            raise too_early(topic, f"its replacement at {iso(since)}, as the topic of that time is no longer kept")
        found = max(possible, key=history.replaced_at)
        return topic if found is topic else _Replaced(found)

    def run(self, progress: Progress = no_progress) -> None:
        if self.changes_nothing:
            return
        check_may_change(self._topic)
        store, files = self._store, list[StagedFile]()
        plan = self._begin_swap() if self.replaces_topic else ChangeRows(self._point)
        with plan.aborting(store, files):
            if isinstance(plan, Swap):
                records = Records(self.source, self._places, False, progress).read_whole()
                stage_records(store.stage, store.topic(plan.draft), records, files)
            else:
                stage_records(store.stage, self._topic, self._reversed_changes(progress), files)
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

    def _earlier_rows(self, keys: pa.Array, progress: Progress) -> Iterator[pa.RecordBatch]:
        """Reads the earlier rows of these record keys. The result may include other keys."""
        topic = self._topic
        if len(keys) > _LOOKUP_KEYS or not topic.uses_snapshots():
            return Records(topic, self._places, True, progress).read_whole()
        parts = [
            part._replace(end=self.ends[part.partition], lineage=self._places[part.partition][1])
            for part in lookup_parts(topic, keys.to_pylist())
        ]
        return topic.read_table(TableRead(parts, topic.select(None), CARRIED))

    def _reversed_changes(self, progress: Progress) -> Iterator[pa.RecordBatch]:
        """For each key that has changed, its earlier row or else a delete."""
        topic, now, restored = self._topic, self._point.ends, list[pa.Array]()
        changed = topic.read(self.ends, now, [], ["_key"]).read_all()["_key"].unique()
        earlier = rebatch(self._earlier_rows(changed, progress), _CHUNK_BYTES)
        for batch in earlier:
            wanted = batch.filter(pc.is_in(batch["_key"], changed))
            restored.append(wanted["_key"])
            yield wanted
        rows = topic.read(self.ends, now, topic.key, ["_key"], latest_by_key=True).read_all()
        added = rows.filter(pc.invert(pc.is_in(rows["_key"], pa.chunked_array(restored, pa.binary()))))
        yield from added.append_column(DELETED, pa.repeat(True, len(added))).to_batches()


def _replaced_ids(topic: Topic) -> list[str]:
    described = topic.describe()
    return [kept["id"] for kept in (described.get("replaced"), *described.get("replaced_earlier", ())) if kept]


def _checked_ends(topic: Topic, given: Mapping[Any, int]) -> dict[int, int]:
    """Resolves end offsets. Refuses them if all earlier records are gone, since they may predate that removal."""
    ends = topic.resolve(given, end=True)
    named = {int(partition): offset for partition, offset in given.items() if offset >= 0}
    starts = {
        bounds.partition: history.emptied_at(topic.row, bounds.partition)
        if has_bases(topic.row.config)
        else bounds.start
        for bounds in topic.offsets()
    }
    if any(named.values()) and all(offset <= starts[partition] for partition, offset in named.items()):
        raise too_early(topic, "records were removed from it")
    return ends | {partition: min(offset, ends[partition]) for partition, offset in named.items()}


def _ends_at(topic: Topic, time_us: int) -> dict[int, int]:
    ends = ends_as_of(topic, time_us, with_base=True)
    if topic.config.timestamps == "producer" and any(segment.appended_at > time_us for segment in topic.segments()):
        raise InvalidArgument(
            f"topic {visible_name(topic.name)!r} has producer timestamps, which do not say when its records were "
            "written; restore it to its end offsets at that time, or delete the wrong rows by a condition"
        )
    if not any(ends) and time_us < topic.created_at:
        raise too_early(topic, f"its creation at {iso(topic.created_at)}")
    return dict(enumerate(ends))


def too_early(topic: Topic, limit: str, partition: int = 0, asked: int = 0, earliest: int = 0) -> DataLoss:
    name = visible_name(topic.name)
    return DataLoss(
        f"topic {name!r} cannot be restored to a state before {limit}; nothing was changed",
        topic=name,
        partition=partition,
        asked=asked,
        earliest=earliest,
        lost=earliest - asked,
    )
