"""Reads one input of any format as tables that fit a topic."""

import functools
import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.casting import conform
from jjq.columns.schema import TIMESTAMP
from jjq.errors import SchemaMismatch
from jjq.loading import evidence, exported, json_reader
from jjq.loading.columnar import columnar_tables
from jjq.loading.conventions import Conventions
from jjq.loading.csv_reader import CsvBlock, CsvReader
from jjq.loading.names import describe_unknown, target_names
from jjq.loading.options import AmbiguousValue, EmptyInput, InputError, NewKey, OptionError
from jjq.loading.sources import InputSource
from jjq.loading.text import line_blocks, utf8_chunks
from jjq.loading.values import VALUE_ERRORS, ColumnParser

_PLAIN_COLUMNS = pa.schema([("value", pa.binary()), ("key", pa.binary()), ("timestamp", TIMESTAMP)])
_MAX_CELLS = 1 << 23  # of a batch, counting the nulls that stand for missing columns
_TEXT_TYPES = (pa.string(), pa.binary())


def read_tables(
    source: InputSource, schema: pa.Schema | None, key: str | None = None, conventions: Conventions | None = None
) -> Iterator[pa.Table]:
    """Yield a file's rows as tables that fit the topic, though they may lack some of its columns.

    Without a `schema`, the topic stores plain values, and `key` names the JSON field that becomes the column `key`. An
    export of such a topic keeps its metadata columns; see `exported.as_records`.

    `conventions` shares decimal separators and date orders among the files of a load. Omit it for a single file.
    """
    conventions = conventions or Conventions([source])
    if schema is not None:
        conventions.scan_files = functools.partial(evidence.in_files, conventions.sources, schema.names, schema)
    from_export = source.options.from_export
    if from_export and source.detect_format() == "lines" and (source.consumed_bytes or source.file_format):
        raise OptionError(
            f"{source.name} is not an export in Parquet, JSON or CSV; check --format, or omit --from-export"
        )
    source.file_format = _choose_format(source, schema)
    if source.file_format == "lines":
        if not _takes_lines(schema):
            raise OptionError(f"the topic has a schema, so {source.name} needs --format json, csv, parquet or arrow")
        if key is not None and schema is None:
            raise OptionError("lines have no columns to take a key from; use --format json")
        tables = _read_lines(source, (schema or _PLAIN_COLUMNS).field(0))
    elif source.file_format == "json" and from_export:
        tables = _read_json_rows(source, exported.COLUMNS, conventions)
    elif source.file_format == "json":
        tables = _read_json_values(source, key) if schema is None else _read_json_rows(source, schema, conventions)
    elif source.file_format == "csv":
        tables = _read_csv(source, schema, conventions)
    else:
        tables = _read_columnar(source, schema)
    partition_values = {} if schema is None else _partition_values(source, schema, conventions)
    stores_lines = schema is None and source.file_format in ("lines", "json") and not from_export
    for table in filter(len, tables):
        if stores_lines and source.options.file_format != "lines":
            exported.warn_if_export(source, table["value"][0].as_py())
        for name, value in partition_values.items():
            if name in table.column_names:
                if not pa.types.is_nested(value.type) and pc.any(pc.not_equal(table[name], value)).as_py():
                    source.warn_once(f"column {name!r} differs from the directory's name; the file's values are loaded")
                table = table.set_column(table.column_names.index(name), name, table[name].fill_null(value))
            else:
                table = table.append_column(name, pa.repeat(value, len(table)))
        batch_rows = _MAX_CELLS // len(schema or _PLAIN_COLUMNS)
        yield from (table.slice(start, batch_rows) for start in range(0, len(table), batch_rows))


def check_text(source: InputSource, schema: pa.Schema | None, conventions: Conventions) -> None:
    """Raise InputError if `read_tables` would refuse the file's bytes as text, so that a caller stores none of it.

    A pipe can be read only once, so it is not checked.
    """
    if source.size is None or source.is_valid_text:
        return
    file_format = _choose_format(source, schema)
    columns = schema or _PLAIN_COLUMNS
    if file_format == "lines":
        is_text = _takes_lines(schema) and _are_lines_text(source, columns.field(0))
    else:
        is_text = file_format in ("csv", "json")
    if not is_text:
        return
    try:
        _exhaust(utf8_chunks(source))
    except InputError:
        if file_format != "csv" or pa.binary() not in columns.types:
            raise
        # Binary columns take any bytes, and only parsing shows which columns have them.
        _exhaust(read_tables(source, schema, conventions=conventions))


def _exhaust(items: Iterable[object]) -> None:
    for _ in items:
        pass


def _takes_lines(schema: pa.Schema | None) -> bool:
    return schema is None or (len(schema) == 1 and schema.types[0] in _TEXT_TYPES)


def _choose_format(source: InputSource, schema: pa.Schema | None) -> str:
    is_detected = source.options.from_export or not _takes_lines(schema)
    return source.file_format or (source.detect_format() if is_detected else "lines")


def _partition_values(source: InputSource, schema: pa.Schema, conventions: Conventions) -> dict[str, pa.Scalar]:
    """Return the values of the NAME=VALUE directories in a file's path, converted to their columns' types."""
    texts = list(source.input_file.partitions.values())
    names = target_names(source, list(source.input_file.partitions), schema.names)
    _require_known_columns(source.name, names.values(), schema)
    rejections = _Rejections(source, lambda _: 1)
    values = {}
    for index, name in names.items():
        if texts[index] is not None:
            parser = ColumnParser(source, conventions, name)
            field = schema.field(name)
            values[name] = parser.convert(
                pa.array([texts[index]], pa.binary()), field.type, rejections.for_field(field)
            )[0]
            parser.report()
    return values


def _require_known_columns(location: str, names: Iterable[str], schema: pa.Schema) -> None:
    if unknown_names := [name for name in names if schema.get_field_index(name) < 0]:
        raise SchemaMismatch(f"{location}: {describe_unknown(unknown_names, schema.names)}")


class _Rejections:
    """Applies the policy for malformed values to one batch."""

    def __init__(self, source: InputSource, line_of: Callable[[int], int], block: CsvBlock | None = None) -> None:
        self._source = source
        self._line_of = line_of
        self._block = block
        self._rejected_rows: set[int] = set()

    def for_field(self, field: pa.Field) -> Callable[[int, Exception], None]:
        return functools.partial(self._reject_row, field)

    def _reject_row(self, field: pa.Field, row: int, error: Exception) -> None:
        """Record a row with a bad value, and raise InputError with advice unless bad values are tolerated."""
        self._rejected_rows.add(row)
        if self._source.options.malformed != "fail" and not isinstance(error, AmbiguousValue):
            return
        if isinstance(error, SchemaMismatch):
            problem = error.message_for("cli")
        elif isinstance(error, NewKey):
            problem = str(error)
        else:
            problem = f"column {field.name!r} takes {field.type}: {error}"
        if self._block and self._block.is_total(row):
            problem += "; --skip-footer 1 omits a final row of totals"
        elif self._block and "--" not in problem:
            problem += "; if it means a missing value, pass it to --null"
            problem += "; --skip-rows 1 omits a row of units" if self._line_of(row) == 2 else ""
        raise self._source.error(self._line_of(row), problem) from error

    def apply(self, table: pa.Table) -> pa.Table:
        if self._rejected_rows and self._source.options.malformed == "drop":
            return table.filter([row not in self._rejected_rows for row in range(len(table))])
        return table


def _are_lines_text(source: InputSource, field: pa.Field) -> bool:
    return bool(source.options.encoding or field.type == pa.string())


def _read_lines(source: InputSource, field: pa.Field) -> Iterator[pa.Table]:
    chunks = utf8_chunks(source) if _are_lines_text(source, field) else source.chunks()
    for _, lines in line_blocks(source, chunks, source.options.max_record_bytes):
        yield pa.table({field.name: pa.array(lines, field.type)})


def _read_csv(source: InputSource, schema: pa.Schema | None, conventions: Conventions) -> Iterator[pa.Table]:
    """Yield a CSV file's rows in the types of `schema`, or as plain values if there is none."""
    plain = schema is None
    if schema is None:
        schema = pa.schema([_PLAIN_COLUMNS.field(0)]) if source.options.no_header else _PLAIN_COLUMNS
    reader = CsvReader(source, schema.names, binary=pa.binary() in schema.types)
    if not reader.names:
        raise EmptyInput(f"{source.name} is empty: it has no CSV columns to load")
    is_export = plain and exported.has_export_columns(reader.named_columns)
    if is_export:
        schema = exported.COLUMNS
    if plain and not set(reader.named_columns) <= set(schema.names):
        raise SchemaMismatch(
            f"{source.name}: a topic without a schema takes the columns `value` and optionally `key`, not "
            f"{', '.join(reader.named_columns)}; push to a new topic with --create, or use --format lines"
        )
    location = f"{source.name}, line {reader.header_line}"
    if set(reader.named_columns).isdisjoint(schema.names):
        location += " (use --no-header or --header-line if this is not the header)"
    _require_known_columns(location, reader.named_columns, schema)
    for block in reader.blocks():
        _require_known_columns(location, block.columns, schema)
        # A stream cannot be read ahead, so search its current block to settle ambiguous numbers and dates.
        if source.size is None:
            conventions.scan_batch = functools.partial(evidence.in_blocks, [block])
        rejections = _Rejections(source, block.line_of, block)
        columns = {}
        for name, cells in block.columns.items():
            parser = ColumnParser(source, conventions, name)
            field = schema.field(name)
            if is_export and field.type == pa.binary():  # an export quotes empty text, so an empty field is null
                exported.check_cells(source, block, name)
                columns[name] = cells
                continue
            columns[name] = parser.convert(cells, field.type, rejections.for_field(field))
            parser.report()
        yield rejections.apply(pa.table(columns))


def _read_json_values(source: InputSource, key: str | None) -> Iterator[pa.Table]:
    """Yield each JSON document's text as a `value`, with the field named by `key` as its record key."""
    for batch in json_reader.document_batches(source, verbatim=True):
        values = []
        keys = []
        for line, text, document in json_reader.parse(source, batch):
            values.append(text)
            if key is not None:
                keys.append(_json_key(source, line, document, key))
        table = pa.table({"value": pa.array(values, pa.binary())})
        yield table if key is None else table.append_column("key", pa.array(keys, pa.binary()))


def _json_key(source: InputSource, line: int, document: Any, key: str) -> bytes | None:
    if not isinstance(document, dict) or key not in document:
        raise source.error(line, f"there is no field {key!r} to take the key from")
    value = document[key]
    if isinstance(value, (dict, list)):
        raise source.error(line, f"field {key!r} is not a string or number, so it cannot be a key")
    if value is None:
        return None
    return (value if isinstance(value, str) else json.dumps(value, default=float)).encode(errors="surrogatepass")


def _read_json_rows(source: InputSource, schema: pa.Schema, conventions: Conventions) -> Iterator[pa.Table]:
    """Yield JSON objects as tables of `schema`, parsing each batch in bulk if possible and otherwise by row."""
    known_names = set(schema.names)
    for batch in (*documents.split(_MAX_CELLS // len(schema)) for documents in json_reader.document_batches(source)):
        if (table := json_reader.parse_fast(source, batch, schema)) is not None:
            yield table
            continue
        # A stream cannot be read ahead, so search its current batch to settle ambiguous numbers and dates.
        if source.size is None:
            conventions.scan_batch = functools.partial(evidence.in_documents, source, [batch], known_names)
        rows = list(json_reader.parse_objects(source, batch, known_names))
        for line, row in rows:
            if unknown_names := sorted(row.keys() - known_names):
                if not source.options.spark_rules:
                    raise source.error(line, describe_unknown(unknown_names, schema.names))
                source.warn_once(f"fields that the topic lacks are not loaded, such as {unknown_names[0]!r}")
        rejections = _Rejections(source, [line for line, _ in rows].__getitem__)
        columns = []
        for field in schema:
            parser = ColumnParser(source, conventions, field.name)
            reject = rejections.for_field(field)
            kind = field.type
            values = []
            for index, (_, row) in enumerate(rows):
                try:
                    values.append(parser.from_json(row.get(parser.name), kind))
                except VALUE_ERRORS as error:
                    reject(index, error)
                    values.append(None)
            columns.append(parser.build_column(values, kind, reject))
            parser.report()
        yield rejections.apply(pa.Table.from_arrays(columns, schema=schema))


def _read_columnar(source: InputSource, schema: pa.Schema | None) -> Iterator[pa.Table]:
    for table in columnar_tables(source, () if schema is None else schema.names):
        if schema is not None:
            if source.options.spark_rules and (extra_names := sorted(set(table.column_names) - set(schema.names))):
                source.warn_once(f"columns that the topic lacks are not loaded, such as {extra_names[0]!r}")
                table = table.drop_columns(extra_names)
            _require_known_columns(source.name, table.column_names, schema)
            loaded_schema = pa.schema([schema.field(name) for name in table.column_names])
            try:
                table = conform(_apply_timezone(source, table, loaded_schema), loaded_schema) if len(table) else table
            except SchemaMismatch as error:
                raise SchemaMismatch(f"{source.name}: {error.message}", **error.details) from error
        yield table


def _apply_timezone(source: InputSource, table: pa.Table, schema: pa.Schema) -> pa.Table:
    """Apply --timezone to timestamps without a zone, where the topic's column requires one."""
    zone = source.options.timezone
    for index, (field, column) in enumerate(zip(schema, table.columns, strict=True)):
        if field.type == TIMESTAMP and pa.types.is_timestamp(column.type) and column.type.tz is None:
            if zone is None:
                raise SchemaMismatch(f"column {field.name!r} has no time zone; use --timezone, as in --timezone UTC")
            try:
                # A named zone has no fixed offset, so `utcoffset(None)` returns None for it.
                if (offset := zone.utcoffset(None)) is None:
                    zoned_column = pc.assume_timezone(column, str(zone))
                else:
                    zoned_column = pc.subtract(column, offset).cast(TIMESTAMP)
            except pa.ArrowInvalid as error:
                raise InputError(f"{source.name}: column {field.name!r}: {str(error).splitlines()[0]}") from error
            table = table.set_column(index, field.name, zoned_column)
    return table
