"""Loads files through `jjq.loading` without a store."""

import contextlib
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.cli.arguments import column
from jjq.columns.casting import conform
from jjq.loading.conventions import Conventions
from jjq.loading.inference import infer_schema
from jjq.loading.options import ReadOptions
from jjq.loading.reader import read_tables
from jjq.loading.sources import InputSource, find_inputs


def load(
    path: Path, content: str | bytes | None = None, columns: str | pa.Schema | None = None, **options: Any
) -> pa.Table:
    """Write `content` and read it back, printing the notes.

    The schema is inferred unless `columns` is given, as in "a:int64 b:date".
    """
    if content is not None:
        path.write_bytes(content.encode() if isinstance(content, str) else content)
    reading = ReadOptions(**options)
    with contextlib.ExitStack() as cleanup:
        inputs = find_inputs([path], reading.file_format, print)
        sources = [cleanup.enter_context(contextlib.closing(InputSource(each, reading, print))) for each in inputs]
        if isinstance(columns, str):
            columns = pa.schema(map(column, columns.split()))
        conventions = Conventions(sources)
        schema = columns or infer_schema(sources, print, conventions=conventions)
        tables = [
            conform(table, schema) for source in sources for table in read_tables(source, schema, None, conventions)
        ]
    return pa.concat_tables([schema.empty_table(), *tables])
