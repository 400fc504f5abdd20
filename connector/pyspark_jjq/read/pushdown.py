"""The batch reader for the option pushDownPredicate."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace

from pyspark.sql import datasource

from jjq import Slice
from jjq.integration import Filter, Junction
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.offsets import Position, TopicPositions
from pyspark_jjq.read.reader import BatchReader
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.read.where.filters import translate
from pyspark_jjq.stores import TopicView

log = logging.getLogger("jjq.spark")

_POSITION_COLUMNS = ("_topic", "_partition", "_offset")


class FilteringReader(BatchReader):
    """A batch read that accepts pushed-down filters.

    Spark caches one Python source plan per loaded DataFrame and reuses it without calling the source, so later uses of
    that DataFrame get the rows of the last filter. A source can neither detect nor prevent this.
    """

    def __init__(self, options: SourceOptions, rows: Rows) -> None:
        super().__init__(options, rows)
        self._where = rows.where
        self._pushed = Junction(True)
        log.warning(
            "pushDownPredicate loses rows if this DataFrame is used more than once, because Spark reuses the filtered "
            'scan; use .option("where", "delay > 15") instead'
        )

    def pushFilters(self, filters: list[datasource.Filter]) -> Iterable[datasource.Filter]:
        """Add the filters to the option `where`. Spark applies all of them again, including the untranslated ones."""
        fields = {field.name: field for field in self.rows.schema}
        self._pushed = Junction(True, tuple(filter(None, (translate(each, fields) for each in filters))))
        parts = self._pushed.parts if self._where is None else (self._where, *self._pushed.parts)
        self.rows = replace(self.rows, where=Junction(True, parts) if parts else None)
        return filters

    def _slices(
        self, topic: TopicView, start: TopicPositions, end: TopicPositions, policy: ranges.LossPolicy
    ) -> dict[int, list[Slice]]:
        """Plan each partition. Ranges that filters exclude are not checked for data loss."""
        names = {name.removeprefix("_") if self.rows.kafka else name: name for name in _POSITION_COLUMNS}
        wanted: dict[int, tuple[Position, Position]] = {}
        for p, first in start.partitions.items():
            last = end.partitions[p]
            if first.offset < last.offset:
                requested = Slice(topic.id, topic.name, p, first.offset, last.offset, last.lineage, 0)
                if kept := Filter(self._pushed, names).prune([requested], topic.reader):
                    wanted[p] = replace(first, offset=kept[0].start), replace(last, offset=kept[-1].end)
        return ranges.plan_all(topic, wanted, policy)
