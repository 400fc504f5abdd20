"""Infers a schema from every row of a set of files."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Collection, Sequence

import pyarrow as pa

from jjq.columns.buffers import utf8
from jjq.columns.evolution import merge_schemas
from jjq.columns.schema import MAX_COLUMNS, TIMESTAMP, check_schema, is_list, is_reserved
from jjq.errors import SchemaMismatch
from jjq.loading import evidence, exported, json_reader
from jjq.loading.columnar import columnar_tables
from jjq.loading.conventions import Conventions
from jjq.loading.csv_reader import CsvReader
from jjq.loading.names import target_names
from jjq.loading.options import EmptyInput, OptionError
from jjq.loading.profiles import Profile
from jjq.loading.sources import Notify, Source, unused_names
from jjq.loading.values import ColumnParser

_MIN_BULK_DOCUMENTS = 200  # fewer are examined one by one
_MAX_BULK_CELLS = 1 << 23


def infer_schema(
    sources: Sequence[Source], notify: Notify, declared: Sequence[pa.Field] = (), conventions: Conventions | None = None
) -> pa.Schema:
    """Return a schema that holds all the data. `declared` columns override or extend it.

    Without `conventions`, each file is a load of its own, as in `read_tables`.
    Raises EmptyInput if there are no rows to infer from.
    """
    columns = _Columns(declared, conventions, bulk=True)
    columns.add_all(sources)
    if any(each.lacks_digits for each in columns.profiles.values()):
        columns = _Columns(declared, conventions, bulk=False)
        columns.add_all(sources)
    if not columns.has_rows and not (declared and columns.declared.keys() >= columns.profiles.keys()):
        raise EmptyInput(f"{sources[0].name} has no rows to infer types from; declare them with --column NAME:TYPE")
    if unused := unused_names(sources):
        raise OptionError(f"{unused}; the columns are {', '.join(columns.profiles)}")
    if reserved := [name for name in columns.profiles if is_reserved(name)]:
        is_export = exported.has_export_columns(columns.profiles)
        advice = ", or `jjq push --from-export` for an export of a topic without a schema" if is_export else ""
        raise SchemaMismatch(f"the column name {reserved[0]!r} is reserved; use --rename or --drop{advice}")
    if any(each.has_decimal_points for each in columns.profiles.values()):
        for profile in columns.profiles.values():
            profile.refuse_possible_lists()
    return check_schema(pa.schema([columns.field(name, notify) for name in {**columns.profiles, **columns.declared}]))


class _Columns:
    """The columns seen so far, in order of appearance."""

    def __init__(self, declared: Sequence[pa.Field], conventions: Conventions | None, *, bulk: bool) -> None:
        self.declared = {field.name: field for field in declared}
        self.profiles: dict[str, Profile] = {}
        self.has_rows = False
        self._shared = conventions
        self._bulk = bulk
        self._conventions = Conventions(())  # of the current file
        self._known = set(self.declared)
        self._spellings = {name.lower(): name for name in self.declared}
        self._csv_columns: set[str] = set()
        self._typed: dict[str, pa.Field] = {}  # from Parquet and Arrow files

    def add_all(self, sources: Sequence[Source]) -> None:
        for source in sources:
            self._conventions = self._shared or Conventions([source])
            self._conventions.scan_files = functools.partial(evidence.in_files, self._conventions.sources, self._known)
            source.make_repeatable()
            file_format = source.detect_format()
            if file_format == "lines":
                raise OptionError(f"cannot infer columns from {source.name}; use --format csv, json, parquet or arrow")
            {"csv": self.add_csv, "json": self.add_json}.get(file_format, self.add_columnar)(source)
            self.add_partitions(source)

    def _profile(self, name: str) -> Profile | None:
        """Register a column, and return its profile unless its type is declared."""
        if name not in self.profiles:
            utf8(name, "a column name")
            if len(self.profiles) == MAX_COLUMNS:
                raise SchemaMismatch(f"the input has more than {MAX_COLUMNS:,} columns; use a topic without a schema")
            self.profiles[name] = Profile()
            self._known.add(name)
            self._spellings.setdefault(name.lower(), name)
        return None if name in self.declared else self.profiles[name]

    def add_csv(self, source: Source) -> None:
        reader = CsvReader(source, set(self._known), inferring=True)
        self._check_shared_columns(source, set(reader.named), reader.header_line)
        for block in reader.blocks():
            self.has_rows = True
            for name, cells in block.columns.items():
                if profile := self._profile(name):
                    profile.add_cells(cells, ColumnParser(source, self._conventions, name), block.line_of)
        for name in reader.named:
            self._profile(name)

    def _check_shared_columns(self, source: Source, names: set[str], line: int) -> None:
        """The parts that `split` cuts from a file have no header, except for the first."""
        earlier = self._csv_columns
        if earlier and names and names.isdisjoint(self._known) and not source.options.header_line:
            if len(names) == len(earlier):
                raise source.error(
                    line,
                    "the first row names no column of the earlier files; if it is data, join the files with `cat`, "
                    f"or else use --header-line {line}",
                )
            source.note(f"line {line} is used as the header, although it names no column of the earlier files")
        earlier |= names

    def add_json(self, source: Source) -> None:
        parser_for = functools.cache(functools.partial(ColumnParser, source, self._conventions))
        earlier = set(self._known)  # within one file, keys that differ by more than case are different columns
        for batch in json_reader.document_batches(source):
            self._add_documents(source, batch, earlier, parser_for)

    def _add_documents(
        self,
        source: Source,
        batch: json_reader.Documents,
        known: Collection[str],
        parser_for: Callable[[str], ColumnParser],
    ) -> None:
        """Let pyarrow read documents that look like earlier ones, and narrow down to those that do not."""
        count = len(batch.texts)
        if self._bulk and count >= _MIN_BULK_DOCUMENTS:
            if self._add_in_bulk(source, batch, parser_for):
                return
            if count > _MIN_BULK_DOCUMENTS:
                for piece in batch.pieces(max(count // 8, _MIN_BULK_DOCUMENTS)):
                    self._add_documents(source, piece, known, parser_for)
                return
        for line, row in json_reader.objects(source, batch, known):
            for key, value in row.items():
                self.has_rows = True
                name = self._spellings.get(key.lower(), key)
                name = key if name in row else name
                if profile := self._profile(name):
                    profile.add_json(value, parser_for(name), line)

    def _add_in_bulk(
        self, source: Source, batch: json_reader.Documents, parser_for: Callable[[str], ColumnParser]
    ) -> bool:
        if not 0 < len(self.profiles) * len(batch.texts) <= _MAX_BULK_CELLS:
            return False
        try:
            fields = [self.declared.get(name, (name, each.json_type())) for name, each in self.profiles.items()]
            table = json_reader.parse_fast(source, batch, pa.schema(fields), exact=True)
        except UnicodeError:  # a field name has a lone surrogate
            return False
        return table is not None and all(
            profile.add_parsed(chunk, parser_for(name))
            for name, profile in self.profiles.items()
            if name not in self.declared
            for chunk in table[name].chunks
        )

    def add_columnar(self, source: Source) -> None:
        self.has_rows = True
        with contextlib.closing(columnar_tables(source, self._known, inferring=True)) as tables:
            for field in next(tables).schema:
                if self._profile(field.name) and not pa.types.is_null(field.type):
                    is_zoned = source.options.timezone and pa.types.is_timestamp(field.type)
                    self._merge(field.with_type(TIMESTAMP) if is_zoned and not source.options.spark_rules else field)

    def add_partitions(self, source: Source) -> None:
        texts = list(source.origin.partitions.values())
        for index, name in target_names(source, list(source.origin.partitions), self._known).items():
            if (profile := self._profile(name)) and name not in self._typed:
                cells = pa.array([texts[index]], pa.binary())
                profile.add_cells(cells, ColumnParser(source, self._conventions, name), lambda _: 1)

    def _merge(self, field: pa.Field) -> None:
        previous = self._typed.setdefault(field.name, field)
        if previous.type != field.type:
            pairs = ((previous, field), (field, previous))
            schemas = [check_schema(pa.schema([_without_nulls(each, other.type)])) for each, other in pairs]
            try:
                self._typed[field.name] = merge_schemas(*schemas).field(0)
            except SchemaMismatch as error:
                raise SchemaMismatch(
                    f"column {field.name!r} is {previous.type} in one file and {field.type} in another; "
                    "load them into separate topics, or use --drop"
                ) from error

    def field(self, name: str, notify: Notify) -> pa.Field:
        if name in self.declared:
            return self.declared[name]
        profile = self.profiles[name]
        if profile.kinds:
            self._merge(pa.field(name, profile.arrow_type()))
            profile.report(notify)
        field = self._typed.get(name, pa.field(name, pa.null()))
        complete = _without_nulls(field, pa.null())
        if complete.type != field.type:
            part = "" if pa.types.is_null(field.type) else "a part of "
            notify(f"{part}column {name!r} has no values, so it is text")
        return complete


def _without_nulls(field: pa.Field, other: pa.DataType) -> pa.Field:
    """Give the parts that have no type, such as the items of empty lists, their type in `other`, or else text."""
    kind = field.type
    if pa.types.is_null(kind):
        if pa.types.is_null(other):
            return field.with_type(pa.string())
        return _without_nulls(field.with_type(other), pa.null())
    if pa.types.is_struct(kind):
        types = {child.name: child.type for child in other} if pa.types.is_struct(other) else {}
        children = [_without_nulls(child, types.get(child.name, pa.null())) for child in kind]
        return field.with_type(pa.struct(children))
    if pa.types.is_map(kind):
        other_item = other.item_type if pa.types.is_map(other) else pa.null()
        item = _without_nulls(kind.item_field, other_item)
        if item.type != kind.item_type:
            return field.with_type(pa.map_(kind.key_field, item))
    elif is_list(kind):
        other_item = other.value_type if is_list(other) else pa.null()
        item = _without_nulls(kind.value_field, other_item)
        if item.type != kind.value_type:
            return field.with_type(pa.list_(item))
    return field
