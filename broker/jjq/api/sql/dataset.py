"""A topic as a pyarrow Dataset, to which DuckDB passes the columns and filters of each scan."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
from pyarrow import dataset

from jjq.api.read_point import ReadPoint
from jjq.api.tables.scan import Scan
from jjq.api.topic import Topic
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.filters.from_arrow import analyse
from jjq.format.projection import output_schema


class TopicDataset(dataset.Dataset):  # type: ignore[misc]
    """The rows up to a point, with all metadata columns. Only the members that DuckDB uses are implemented."""

    def __init__(self, topic: Topic, point: ReadPoint, *, current: bool, on_data_loss: str) -> None:
        self._name = topic.name
        self._read = functools.partial(
            topic.read, end=point.ends, partitions=list(point.ends), latest_by_key=current, on_data_loss=on_data_loss
        )
        self._schema = output_schema(*Scan(topic, metadata=list(METADATA_TYPES), current=current).selection())

    @property
    def schema(self) -> pa.Schema:
        return self._schema

    def scanner(self, columns: Sequence[str] | None = None, filter: Any = None) -> Any:  # noqa: A002 - pyarrow's name
        names = self._schema.names if columns is None else columns
        schema = pa.schema([self._schema.field(name) for name in names])
        return SimpleNamespace(
            to_reader=lambda: pa.RecordBatchReader.from_batches(schema, self._batches(names, filter))
        )

    def _batches(self, names: Sequence[str], condition: Any) -> Iterator[pa.RecordBatch]:
        tested, where = ([], None) if condition is None else analyse(condition, self._schema)
        needed = list(dict.fromkeys([*names, *tested])) or ["_partition"]
        with self._open(needed, where) as reader:
            for name in needed:
                if (now := reader.schema.field(name).type) != self._schema.field(name).type:
                    raise SchemaMismatch(
                        f"column {name!r} of topic {self._name!r} has been widened to {now}; call sql again"
                    )
            for batch in reader:
                kept = [batch] if condition is None else pa.Table.from_batches([batch]).filter(condition).to_batches()
                yield from (rows.select(names) for rows in kept)

    def _open(self, names: Sequence[str], where: str | None) -> pa.RecordBatchReader:
        metadata = [name for name in names if name in METADATA_TYPES]
        read = functools.partial(
            self._read, columns=[name for name in names if name not in metadata], metadata=metadata
        )
        if where is not None:
            with contextlib.suppress(InvalidArgument):  # the store cannot apply this filter, so only Arrow does
                return read(where=where)
        return read()
