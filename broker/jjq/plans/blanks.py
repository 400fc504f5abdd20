"""Notices values that a rewrite replaces with nulls, probably by accident."""

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.errors import DataLoss, Forbidden, JjqError
from jjq.model import visible_name

_log = logging.getLogger("jjq.topic")


def warn_of_lost_nan(
    tables: Iterable[pa.Table], schema: pa.Schema, read_old: Callable[[list[str]], Iterable[pa.RecordBatch]]
) -> Iterator[pa.Table]:
    """Yield the tables, and then warn of columns that had NaN, but now have nulls and no NaN.

    `read_old` reads the given columns of the rows that the tables replace.
    """
    float_columns = {field.name for field in schema if pa.types.is_floating(field.type)}
    null_columns = set[str]()
    nan_columns = set[str]()
    for table in tables:
        names = float_columns.intersection(table.schema.names)
        null_columns.update(name for name in names if table[name].null_count)
        nan_columns.update(name for name in names if _has_nan(table[name]))
        yield table
    if not (suspects := sorted(null_columns - nan_columns)):
        return
    with contextlib.suppress(Forbidden, DataLoss):
        for name in sorted({name for batch in read_old(suspects) for name in suspects if _has_nan(batch[name])}):
            _log.warning(
                "column %r had NaN, but the new rows have nulls and no NaN; pandas keeps them apart only with "
                "read().read_pandas(types_mapper=pd.ArrowDtype). `jjq topic restore` undoes the overwrite",
                name,
            )


def _has_nan(column: pa.Array | pa.ChunkedArray) -> bool:
    return bool(pa.types.is_floating(column.type) and pc.any(column.is_nan()).as_py())


@contextlib.contextmanager
def warning_of_lost_columns(draft: Topic, open_topic: Callable[[str], Topic]) -> Iterator[None]:
    """Wrap a swap, and then warn of columns that had values in the old topic but have only nulls in the draft.

    That happens if the rows were read through a stale handle, which lacks the columns that were added later.
    """
    lost_columns = set[str]()
    with contextlib.suppress(JjqError):  # the old topic may be missing or unreadable
        old_topic = open_topic(visible_name(draft.name))
        if old_topic.row.schema_version > 1 and any(offsets.start < offsets.end for offsets in draft.offsets()):
            null_columns = _find_null_columns(draft, {*old_topic.select(None).names} & {*draft.select(None).names})
            lost_columns = null_columns - _find_null_columns(old_topic, null_columns)
    yield
    for name in sorted(lost_columns):
        _log.warning(
            "column %r of topic %r had values, but has only nulls in the draft; if that is a mistake, call "
            "revert_topic, and next time read the rows after draft_topic",
            name,
            visible_name(draft.name),
        )


def _find_null_columns(topic: Topic, names: set[str]) -> set[str]:
    if names:
        with topic.read(columns=sorted(names)) as batches:
            for batch in batches:
                if not (names := {name for name in names if batch[name].null_count == len(batch)}):
                    break
    return names
