"""Infers a schema from every row of a set of files."""

import contextlib
import functools
from collections.abc import Callable, Collection, Sequence

import pyarrow as pa

from jjq.columns.buffers import encode_utf8
from jjq.columns.evolution import merge_schemas
from jjq.columns.schema import MAX_COLUMNS, TIMESTAMP, check_schema, is_list, is_reserved
from jjq.errors import SchemaMismatch
from jjq.loading import evidence, exported, json_reader
from jjq.loading.columnar import columnar_tables
from jjq.loading.conventions import Conventions
from jjq.loading.csv_reader import CsvReader
from jjq.loading.names import target_names
from jjq.loading.options import EmptyInput, OptionError
from jjq.loading.profiles import ColumnProfile
from jjq.loading.sources import InputSource, Notify, describe_unused_name
from jjq.loading.values import ColumnParser

_MIN_BULK_DOCUMENTS = 200  # fewer are examined one by one
_MAX_BULK_CELLS = 1 << 23


def infer_schema(
    sources: Sequence[InputSource],
    notify: Notify,
    declared_fields: Sequence[pa.Field] = (),
    conventions: Conventions | None = None,
) -> pa.Schema:
    """Return a schema that holds all the data. The `declared_fields` override or extend it.

    Without `conventions`, each file is a load of its own, as in `read_tables`.
    Raises EmptyInput if there are no rows to infer from.
    """
    columns = _InferredColumns(declared_fields, conventions, bulk=True)
    columns.add_all(sources)
    # Bulk parsing reads fractions as doubles. If a column needs a decimal type, read the exact digits again.
    if any(profile.lacks_digits for profile in columns.profiles.values()):
        columns = _InferredColumns(declared_fields, conventions, bulk=False)
        columns.add_all(sources)
    if not columns.has_rows and not (declared_fields and columns.declared_fields.keys() >= columns.profiles.keys()):
        raise EmptyInput(f"{sources[0].name} has no rows to infer types from; declare them with --column NAME:TYPE")
    if problem := describe_unused_name(sources):
        raise OptionError(f"{problem}; the columns are {', '.join(columns.profiles)}")
    _check_maps_exist(sources[0].options.maps, columns.profiles.values())
    if reserved_names := [name for name in columns.profiles if is_reserved(name)]:
        is_export = exported.has_export_columns(columns.profiles)
        advice = ", or `jjq push --from-export` for an export of a topic without a schema" if is_export else ""
        raise SchemaMismatch(f"the column name {reserved_names[0]!r} is reserved; use --rename or --drop{advice}")
    if any(profile.has_decimal_points for profile in columns.profiles.values()):
        for profile in columns.profiles.values():
            profile.refuse_possible_lists()
    return check_schema(
        pa.schema([columns.field(name, notify) for name in {**columns.profiles, **columns.declared_fields}])
    )


def _check_maps_exist(requested_paths: Sequence[str], profiles: Collection[ColumnProfile]) -> None:
    map_paths = {path.lower() for profile in profiles for path in profile.map_paths()}
    for path in requested_paths:
        if path.lower() not in map_paths:
            raise OptionError(
                f"--map: the input has no JSON object {path!r} whose type is inferred; "
                "name a column, or a nested field as in user.visits"
            )


class _InferredColumns:
    """The columns seen so far, in order of appearance."""

    def __init__(self, declared_fields: Sequence[pa.Field], conventions: Conventions | None, *, bulk: bool) -> None:
        self.declared_fields = {field.name: field for field in declared_fields}
        self.profiles: dict[str, ColumnProfile] = {}
        self.has_rows = False
        self._shared_conventions = conventions
        self._parses_in_bulk = bulk
        self._conventions = Conventions(())  # of the current file
        self._known_names = set(self.declared_fields)
        self._spellings = {name.lower(): name for name in self.declared_fields}
        self._csv_columns: set[str] = set()
        self._typed_fields: dict[str, pa.Field] = {}  # from Parquet and Arrow files

    def add_all(self, sources: Sequence[InputSource]) -> None:
        for source in sources:
            self._conventions = self._shared_conventions or Conventions([source])
            self._conventions.scan_files = functools.partial(
                evidence.in_files, self._conventions.sources, self._known_names
            )
            source.make_repeatable()
            file_format = source.detect_format()
            if file_format == "lines":
                raise OptionError(f"cannot infer columns from {source.name}; use --format csv, json, parquet or arrow")
            add_file = {"csv": self.add_csv, "json": self.add_json}.get(file_format, self.add_columnar)
            add_file(source)
            self.add_partitions(source)

    def _register_column(self, name: str) -> ColumnProfile | None:
        """Register a column, and return its profile unless its type is declared."""
        if name not in self.profiles:
            encode_utf8(name, "a column name")
            if len(self.profiles) == MAX_COLUMNS:
                raise SchemaMismatch(f"the input has more than {MAX_COLUMNS:,} columns; use a topic without a schema")
            self.profiles[name] = ColumnProfile()
            self._known_names.add(name)
            self._spellings.setdefault(name.lower(), name)
        return None if name in self.declared_fields else self.profiles[name]

    def add_csv(self, source: InputSource) -> None:
        reader = CsvReader(source, set(self._known_names), inferring=True)
        self._check_shared_columns(source, set(reader.named_columns), reader.header_line)
        for block in reader.blocks():
            self.has_rows = True
            for name, cells in block.columns.items():
                if profile := self._register_column(name):
                    profile.add_cells(cells, ColumnParser(source, self._conventions, name), block.line_of)
        for name in reader.named_columns:
            self._register_column(name)

    def _check_shared_columns(self, source: InputSource, names: set[str], line: int) -> None:
        """Report a header that shares no name with the earlier CSV files, since it may be data.

        This happens when the Unix command `split` divides a file, because only the first part gets the header.
        """
        earlier_names = self._csv_columns
        if earlier_names and names and names.isdisjoint(self._known_names) and not source.options.header_line:
            if len(names) == len(earlier_names):
                raise source.error(
                    line,
                    "the first row names no column of the earlier files; if it is data, join the files with `cat`, "
                    f"or else use --header-line {line}",
                )
            source.warn_once(f"line {line} is used as the header, although it names no column of the earlier files")
        earlier_names |= names

    def add_json(self, source: InputSource) -> None:
        parser_for = functools.cache(functools.partial(ColumnParser, source, self._conventions))
        # Within one file, keys that differ by more than case are different columns.
        earlier_names = set(self._known_names)
        for batch in json_reader.document_batches(source):
            self._add_documents(source, batch, earlier_names, parser_for)

    def _add_documents(
        self,
        source: InputSource,
        batch: json_reader.Documents,
        known_names: Collection[str],
        parser_for: Callable[[str], ColumnParser],
    ) -> None:
        """Add a batch of JSON documents to the column profiles.

        pyarrow parses the batch in bulk if it fits the types seen so far. Otherwise the batch is split recursively, and
        only the small batches that still do not fit are parsed one document at a time.
        """
        count = len(batch.texts)
        if self._parses_in_bulk and count >= _MIN_BULK_DOCUMENTS:
            if self._add_in_bulk(source, batch, parser_for):
                return
            if count > _MIN_BULK_DOCUMENTS:
                for smaller_batch in batch.split(max(count // 8, _MIN_BULK_DOCUMENTS)):
                    self._add_documents(source, smaller_batch, known_names, parser_for)
                return
        for line, row in json_reader.parse_objects(source, batch, known_names):
            for key, value in row.items():
                self.has_rows = True
                # Use the column's earlier spelling, unless this row also has a key with that spelling.
                name = self._spellings.get(key.lower(), key)
                name = key if name in row else name
                if profile := self._register_column(name):
                    profile.add_json(value, parser_for(name), line)

    def _add_in_bulk(
        self, source: InputSource, batch: json_reader.Documents, parser_for: Callable[[str], ColumnParser]
    ) -> bool:
        """Try to profile a batch with pyarrow. Return False if its documents must be examined one by one."""
        if not 0 < len(self.profiles) * len(batch.texts) <= _MAX_BULK_CELLS:
            return False
        try:
            fields = [
                self.declared_fields.get(name, (name, profile.json_type())) for name, profile in self.profiles.items()
            ]
            table = json_reader.parse_fast(source, batch, pa.schema(fields), exact=True)
        except UnicodeError:  # a field name has a lone surrogate
            return False
        return table is not None and all(
            profile.add_parsed(chunk, parser_for(name))
            for name, profile in self.profiles.items()
            if name not in self.declared_fields
            for chunk in table[name].chunks
        )

    def add_columnar(self, source: InputSource) -> None:
        self.has_rows = True
        with contextlib.closing(columnar_tables(source, self._known_names)) as tables:
            for field in next(tables).schema:
                if self._register_column(field.name) and not pa.types.is_null(field.type):
                    is_zoned = source.options.timezone and pa.types.is_timestamp(field.type)
                    self._merge_field(
                        field.with_type(TIMESTAMP) if is_zoned and not source.options.spark_rules else field
                    )

    def add_partitions(self, source: InputSource) -> None:
        texts = list(source.input_file.partitions.values())
        for index, name in target_names(source, list(source.input_file.partitions), self._known_names).items():
            if (profile := self._register_column(name)) and name not in self._typed_fields:
                cells = pa.array([texts[index]], pa.binary())
                profile.add_cells(cells, ColumnParser(source, self._conventions, name), lambda _: 1)

    def _merge_field(self, field: pa.Field) -> None:
        """Widen a column's type to hold `field` too. Raises SchemaMismatch if the two types cannot be merged."""
        earlier_field = self._typed_fields.setdefault(field.name, field)
        if earlier_field.type != field.type:
            pairs = ((earlier_field, field), (field, earlier_field))
            schemas = [check_schema(pa.schema([_fill_null_types(side, other_side.type)])) for side, other_side in pairs]
            try:
                self._typed_fields[field.name] = merge_schemas(*schemas).field(0)
            except SchemaMismatch as error:
                raise SchemaMismatch(
                    f"column {field.name!r} is {earlier_field.type} in one file and {field.type} in another; "
                    "load them into separate topics, or use --drop"
                ) from error

    def field(self, name: str, notify: Notify) -> pa.Field:
        """Return a column's final field: its declared type, or else the type inferred from all files."""
        if name in self.declared_fields:
            return self.declared_fields[name]
        profile = self.profiles[name]
        if profile.kinds:
            self._merge_field(pa.field(name, profile.arrow_type()))
            profile.report(notify)
            profile.advise_maps(notify)
        field = self._typed_fields.get(name, pa.field(name, pa.null()))
        typed_field = _fill_null_types(field, pa.null())
        if typed_field.type != field.type:
            prefix = "" if pa.types.is_null(field.type) else "a part of "
            notify(f"{prefix}column {name!r} has no values, so it is text")
        return typed_field


def _fill_null_types(field: pa.Field, other_type: pa.DataType) -> pa.Field:
    """Replace each `null` type in a field with the matching part of `other_type`, or else with string.

    A type is `null` where no value was seen, as for the items of empty lists.
    """
    kind = field.type
    if pa.types.is_null(kind):
        if pa.types.is_null(other_type):
            return field.with_type(pa.string())
        return _fill_null_types(field.with_type(other_type), pa.null())
    if pa.types.is_struct(kind):
        types = {child.name: child.type for child in other_type} if pa.types.is_struct(other_type) else {}
        children = [_fill_null_types(child, types.get(child.name, pa.null())) for child in kind]
        return field.with_type(pa.struct(children))
    if pa.types.is_map(kind):
        other_item_type = other_type.item_type if pa.types.is_map(other_type) else pa.null()
        item_field = _fill_null_types(kind.item_field, other_item_type)
        if item_field.type != kind.item_type:
            return field.with_type(pa.map_(kind.key_field, item_field))
    elif is_list(kind):
        other_item_type = other_type.value_type if is_list(other_type) else pa.null()
        item_field = _fill_null_types(kind.value_field, other_item_type)
        if item_field.type != kind.value_type:
            return field.with_type(pa.list_(item_field))
    return field
