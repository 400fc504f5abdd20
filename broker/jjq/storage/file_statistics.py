"""The min/max statistics of whole sealed files, from memory, the catalog or their footers.

Maintenance copies those of some columns into the catalog. Text and binary values are never copied.
"""

import contextlib
import functools
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.base.background import map_concurrently
from jjq.base.clock import REAL_CLASSES
from jjq.catalog.rows import Driver
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.format import fields
from jjq.format.sealed import SealedReader
from jjq.format.statistics import Bounds, of_record_times
from jjq.model import Segment, Slice

MAX_COLUMNS = 16  # the catalog keeps the statistics of this many columns of each file
FEW_FILES = 8  # opening this many at once takes as long as opening one, so the catalog is not needed
FOOTERS_AT_ONCE = 16
_MAX_CACHED_BOUNDS = 1 << 14  # statistics in memory, a few hundred bytes each
# The types that are copied, in order of preference, and how their text is parsed.
_PARSERS: tuple[tuple[Callable[[pa.DataType], bool], Callable[[str], Any]], ...] = (
    (pa.types.is_timestamp, REAL_CLASSES.datetime.fromisoformat),
    (pa.types.is_date32, REAL_CLASSES.date.fromisoformat),
    (pa.types.is_integer, int),
    (pa.types.is_decimal128, Decimal),
    (pa.types.is_floating, float),
    (pa.types.is_boolean, lambda text: text == "True"),
)

type FileBounds = dict[str, Bounds | None]  # one file's statistics, by column


def copied_columns(physical: pa.Schema) -> dict[str, Callable[[str], Any]]:
    """The columns and nested fields whose statistics the catalog keeps, each with its parser."""
    leaves = fields.leaves_by_name(pa.schema(list(physical)[SYSTEM_COLUMNS:]))
    parsers = [(name, parse) for is_type, parse in _PARSERS for name, field in leaves.items() if is_type(field.type)]
    return {name: parse for name, parse in parsers[:MAX_COLUMNS] if "\0" not in name}  # PostgreSQL cannot store NUL


def catalog_rows(file: SealedReader) -> Iterator[dict[str, Any]]:
    for name in copied_columns(file.schema) or [""]:
        *limits, nulls, _ = (file.column_bounds(name) if name else None) or (None,) * 4
        low, high = (None if limit is None else str(limit) for limit in limits)
        yield {"uuid": file.segment.uuid, "name": name, "low": low, "high": high, "nulls": nulls}


def for_each_file[Result](call: Callable[[Slice], Result], slices: Sequence[Slice]) -> Iterable[Result]:
    """Like `map`, but concurrently if the call may have to fetch footers from a bucket."""
    is_slow = len(slices) > 1 and any(log_slice.cold_url for log_slice in slices)
    return map_concurrently(call, slices, FOOTERS_AT_ONCE) if is_slow else map(call, slices)


def narrow_slices(
    slices: Sequence[Slice],
    decide_segment: Callable[[Segment], bool | None],
    find_ranges: Callable[[Slice, Segment], list[tuple[int, int]]],
) -> list[Slice]:
    """Return the portions of `slices` that may have matching records.

    `decide_segment` returns True to keep an entire slice, False to drop it, or None if it cannot tell. After None,
    `find_ranges` opens the file and returns the offset ranges to keep.
    """

    def narrow_slice(log_slice: Slice) -> list[Slice]:
        assert log_slice.segment is not None
        try:
            return [log_slice.part(start, end) for start, end in find_ranges(log_slice, log_slice.segment)]
        except FileNotFoundError:  # just compacted; the read will replan
            return [log_slice]

    verdicts = [(log_slice, log_slice.segment is None or decide_segment(log_slice.segment)) for log_slice in slices]
    narrowed_slices = iter(
        for_each_file(narrow_slice, [log_slice for log_slice, verdict in verdicts if verdict is None])
    )
    return [
        *([log_slice] if verdict else next(narrowed_slices)) for log_slice, verdict in verdicts if verdict is not False
    ]


class FileStatistics:
    """Finds the statistics of one topic's files. Thread-safe."""

    def __init__(self, driver: Driver, physical: Callable[[int], pa.Schema], *, is_remote: bool) -> None:
        self._driver = driver
        self._is_remote = is_remote
        self._parsers_of = functools.cache(lambda version: copied_columns(physical(version)))
        self._has_column = functools.lru_cache(1024)(lambda version, name: _has_field(physical(version), name))
        self._cached_bounds: dict[tuple[str, str], Bounds | None] = {}  # by file and column

    def of(
        self, slices: Sequence[Slice], names: Collection[str], open_file: Callable[[int, Segment], SealedReader]
    ) -> dict[str, FileBounds]:
        """Return the min/max statistics of the columns `names` in the slices' sealed files, by file ID.

        They come from memory, then from the catalog. A file's footer is read only if those sources have none of the
        columns, so a file's entry may lack some columns.
        """
        sealed_slices = [
            (log_slice, log_slice.segment)
            for log_slice in slices
            if log_slice.segment and log_slice.segment.kind == "arrow"
        ]
        segments = {segment.uuid: segment for _, segment in sealed_slices}
        bounds_by_file = {uuid: self._known_bounds(segment, names) for uuid, segment in segments.items()}
        missing_keys = [
            (uuid, name)
            for uuid, segment in segments.items()
            for name in names
            if name not in bounds_by_file[uuid] and name in self._parsers_of(segment.schema_version)
        ]
        for uuid, name, *limits, nulls in self._query(missing_keys):
            if (parse := self._parsers_of(segments[uuid].schema_version).get(name)) is None:
                continue  # another version of jjq chose other columns
            low, high = (None if text is None else parse(text) for text in limits)
            bounds = None if nulls is None else Bounds(low, high, nulls, segments[uuid].rows)
            bounds_by_file[uuid][name] = self._cached_bounds[uuid, name] = bounds

        def read_footer(log_slice: Slice) -> None:
            assert log_slice.segment is not None
            with contextlib.suppress(FileNotFoundError):  # just compacted; the read will replan
                file = open_file(log_slice.partition, log_slice.segment)
                uuid = log_slice.segment.uuid
                for name in names:
                    bounds_by_file[uuid][name] = self._cached_bounds[uuid, name] = file.column_bounds(name)

        unknown_files = {
            segment.uuid: log_slice for log_slice, segment in sealed_slices if not bounds_by_file[segment.uuid]
        }
        list(for_each_file(read_footer, list(unknown_files.values())))
        if len(self._cached_bounds) > _MAX_CACHED_BOUNDS:
            self._cached_bounds = {}
        return bounds_by_file

    def _known_bounds(self, segment: Segment, names: Iterable[str]) -> FileBounds:
        bounds: FileBounds = {}
        cache = self._cached_bounds
        for name in names:
            if name == "_timestamp":
                bounds[name] = of_record_times(segment.min_ts, segment.max_ts, segment.rows)
            elif not self._has_column(segment.schema_version, name):
                # The column is newer than the file, and reads as null.
                bounds[name] = Bounds(None, None, segment.rows, segment.rows)
            elif (segment.uuid, name) in cache:
                bounds[name] = cache[segment.uuid, name]
        return bounds

    def _query(self, keys: Sequence[tuple[str, str]]) -> list[tuple[Any, ...]]:
        uuids = {uuid for uuid, _ in keys}
        names = {name for _, name in keys}
        if len(uuids) <= FEW_FILES:
            return []
        if self._is_remote:
            return self._driver.rows("statistics_of_files", uuids=list(uuids), names=list(names))
        return [*self._driver.rows("statistics_of_file", uuid=uuid, name=name) for uuid, name in keys]


def _has_field(schema: pa.Schema, name: str) -> bool:
    kind = pa.struct(schema)
    for step in fields.path_of(name):
        if not pa.types.is_struct(kind) or kind.get_field_index(step) < 0:
            return False
        kind = kind.field(step).type
    return True
