"""Reads ahead through the files of a load, to find values that settle an ambiguous spelling."""

import contextlib
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from jjq.errors import JjqError
from jjq.loading import json_reader
from jjq.loading.conventions import ColumnPath
from jjq.loading.csv_reader import CsvBlock, CsvReader
from jjq.loading.names import target_names
from jjq.loading.sources import InputSource

type Evidence = Iterator[tuple[ColumnPath, pa.Array]]

_NUMBER_OR_DATE_START = re.compile(r"\s*[-+−(]?[.,]?\d")


def in_files(sources: Sequence[InputSource], names: Collection[str], schema: pa.Schema | None = None) -> Evidence:
    """Yield the path and text values of each column, for every input that can be read again.

    Columns that `schema` declares as text are skipped. `schema` is None while it is still being inferred.
    """
    known_names = dict.fromkeys(names)
    text_columns = {field.name for field in schema or () if field.type in (pa.string(), pa.binary())}
    for source in sources:
        if schema is None:
            source.make_repeatable()
        if source.size is not None:
            # Ignore errors here. The main pass reports them when it reaches the bad line.
            with contextlib.suppress(JjqError):
                for path, values in _scan_file(source, list(known_names), schema):
                    if schema is None:
                        known_names[path[0]] = None
                    if path[0] not in text_columns:
                        yield path, values


def _scan_file(source: InputSource, known_names: Collection[str], schema: pa.Schema | None) -> Evidence:
    texts = list(source.input_file.partitions.values())
    for index, name in target_names(source, list(source.input_file.partitions), known_names).items():
        yield (name,), pa.array([texts[index]], pa.binary())
    if source.detect_format() == "csv":
        has_binary = schema is not None and pa.binary() in schema.types
        yield from in_blocks(CsvReader(source, known_names, binary=has_binary, inferring=schema is None).all_blocks())
    elif source.file_format == "json":
        yield from in_documents(source, json_reader.document_batches(source), set(known_names))


def in_blocks(blocks: Iterable[CsvBlock]) -> Evidence:
    return (((name,), cells) for block in blocks for name, cells in block.columns.items())


def in_documents(
    source: InputSource, batches: Iterable[json_reader.Documents], known_names: Collection[str]
) -> Evidence:
    """Yield, by field path, the strings in JSON documents that start like a number or a date."""
    for batch in batches:
        strings = defaultdict(list)
        for _, row in json_reader.parse_objects(source, batch, known_names):
            pending_values: list[tuple[ColumnPath, Any]] = [((name,), value) for name, value in row.items()]
            while pending_values:
                path, value = pending_values.pop()
                if isinstance(value, str) and _NUMBER_OR_DATE_START.match(value):
                    strings[path].append(value.encode(errors="replace"))
                elif isinstance(value, list):
                    pending_values += [(path, child) for child in value if isinstance(child, (str, list, dict))]
                elif isinstance(value, dict):
                    pending_values += [((*path, name.lower()), child) for name, child in value.items()]
        yield from ((path, pa.array(values)) for path, values in strings.items())
