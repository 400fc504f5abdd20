"""A topic as a Polars LazyFrame."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import pyarrow as pa

from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument, SchemaMismatch


def scan(name: str, read: Callable[..., pa.RecordBatchReader], arguments: Mapping[str, Any]) -> Any:
    """Builds a LazyFrame that calls `read`, which is `Topic.read`, with `arguments` each time it is collected."""
    try:
        import polars as pl
        from polars.io.plugins import register_io_source

        from jjq.filters.from_polars import to_sql
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "a LazyFrame needs Polars (pip install polars); read() gives the rows as Arrow", name=error.name
        ) from error

    read = functools.partial(read, **{key: _copy(value) for key, value in arguments.items()})
    with read() as reader:  # checks the arguments without reading rows
        schema = reader.schema
    types = pl.DataFrame(schema.empty_table()).schema

    def read_matching(predicate: Any, **selection: Any) -> pa.RecordBatchReader:
        if predicate is not None and (pushed := to_sql(predicate, types)):
            given = arguments.get("where")  # it may end in a comment
            with contextlib.suppress(InvalidArgument):  # the store cannot apply this filter, so only Polars does
                return read(**selection, where=f"({given}\n) AND {pushed}" if given else pushed)
        return read(**selection)

    def frames(columns: list[str] | None, predicate: Any, limit: int | None, _batch_size: int | None) -> Iterator[Any]:
        # Polars loses the row count of a frame without columns.
        wanted = schema.names if columns is None else columns or schema.names[:1]
        own = [each for each in wanted if each not in METADATA_TYPES]
        metadata = [each for each in wanted if each in METADATA_TYPES]
        # A limit counts the rows before the filter.
        with read_matching(predicate if limit is None else None, columns=own, metadata=metadata) as reader:
            for each in wanted:
                if (now := reader.schema.field(each).type) != schema.field(each).type:
                    raise SchemaMismatch(
                        f"column {each!r} of topic {name!r} has been widened to {now}; call scan_polars again"
                    )
            for batch in reader:
                frame = pl.DataFrame(pa.Table.from_batches([batch.select(wanted)[:limit]]))
                yield frame if predicate is None else frame.filter(predicate)
                if limit is not None and (limit := limit - frame.height) == 0:
                    return

    return register_io_source(frames, schema=types)


def _copy(argument: Any) -> Any:
    """An argument is used again later, when the caller may have changed it or an iterator is exhausted."""
    if isinstance(argument, Mapping):
        return dict(argument)
    return list(argument) if isinstance(argument, Iterable) and not isinstance(argument, (str, bytes)) else argument
