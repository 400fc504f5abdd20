"""A topic as a Polars LazyFrame."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import pyarrow as pa
lazy from polars.io.plugins import register_io_source

from jjq.base.imports import hide_lazy_imports
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument, SchemaMismatch
from jjq.filters.value_lists import sql_of
from jjq.model import Where
lazy from jjq.filters.from_polars import to_sql

__dir__ = hide_lazy_imports(globals())


def import_polars() -> Any:
    """Returns the module `polars`, or raises an error that says how to install it."""
    try:
        import polars as pl  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "this call needs Polars (pip install polars); read() gives the rows as Arrow", name=error.name
        ) from error
    return pl


def scan(name: str, read: Callable[..., pa.RecordBatchReader], arguments: Mapping[str, Any]) -> Any:
    """Builds a LazyFrame that calls `read`, which is like `Topic.read`, with `arguments` each time it is collected."""
    pl = import_polars()

    read = functools.partial(read, **{key: _copy(value) for key, value in arguments.items()})
    with read() as reader:  # checks the arguments without reading rows
        schema = reader.schema
    types = pl.DataFrame(schema.empty_table()).schema

    def read_matching(predicate: Any, **selection: Any) -> pa.RecordBatchReader:
        """Reads with as much of Polars' predicate as the store can apply."""
        where = None if predicate is None else to_sql(predicate, types)
        if where:
            with contextlib.suppress(InvalidArgument):  # the store cannot apply this filter, so only Polars does
                return read(**selection, where=_add_condition(arguments.get("where"), where))
        return read(**selection)

    def frames(columns: list[str] | None, predicate: Any, limit: int | None, _batch_size: int | None) -> Iterator[Any]:
        if columns is None:
            column_names = schema.names
        else:
            column_names = columns or schema.names[:1]  # Polars loses the row count of a frame without columns
        topic_columns = [column for column in column_names if column not in METADATA_TYPES]
        metadata = [column for column in column_names if column in METADATA_TYPES]
        # A limit counts the rows before the filter.
        store_predicate = predicate if limit is None else None
        with read_matching(store_predicate, columns=topic_columns, metadata=metadata) as reader:
            for column in column_names:
                current_type = reader.schema.field(column).type
                if current_type != schema.field(column).type:
                    raise SchemaMismatch(
                        f"column {column!r} of topic {name!r} has been widened to {current_type}; call scan_polars again"
                    )
            for batch in reader:
                rows = batch.select(column_names)[:limit]
                frame = pl.DataFrame(pa.Table.from_batches([rows]))
                if predicate is None:
                    yield frame
                else:
                    yield frame.filter(predicate)
                if limit is not None:
                    limit -= frame.height
                    if limit == 0:
                        return

    return register_io_source(frames, schema=types)


def _add_condition(user_filter: Where | None, condition: str) -> Where:
    if not user_filter:
        return condition
    sql = f"({sql_of(user_filter)}\n) AND {condition}"  # the newline ends any comment in `user_filter`
    return sql if isinstance(user_filter, str) else replace(user_filter, sql=sql)


def _copy(argument: Any) -> Any:
    """Copies a position by partition, so that every later read sees the same argument."""
    return dict(argument) if isinstance(argument, Mapping) else argument
