"""`on_error="rescue"`: keeps a row, and sets the values that do not fit aside, as JSON by path."""

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import pyarrow as pa

from jjq.columns.iso_times import may_be_range
from jjq.columns.provisional import innermost_type, is_placeholder, known_type
from jjq.columns.schema import MAX_DEPTH
from jjq.decoding.names import RESCUED, column_name
from jjq.decoding.values import Converters, SchemaOutgrown, UnfitValue, as_number, json_text

NANOSECONDS = r":\d\d[.,]\d{6}0*[1-9]"  # matches a time with digits that no column can hold
type _ValuePath = tuple[str | int, ...]
type _Convert = Callable[[Any, _ValuePath], Any]
_PLAIN_NAME = re.compile(r"[^.\[\]]+")
_SURROGATE = re.compile("[\ud800-\udfff]")


def _match_spellings(value: dict[str, Any], folded_names: dict[str, str]) -> dict[str, str]:
    """Maps an object's names to the declared fields that differ only in case. `folded_names` has the fields by lower case."""
    spellings: dict[str, str] = {}
    for name in value if folded_names else ():
        if (field_name := folded_names.get(name.lower())) is not None and field_name not in value:
            spellings.setdefault(field_name, name)
    return {name: field_name for field_name, name in spellings.items()}


class Rescuer:
    """Converts objects to rows of a schema. Only the declared fields and the required columns must fit.

    After each call, `is_outgrown` says whether a wider schema might hold more of the object.
    """

    def __init__(
        self, converters: Converters, schema: pa.Schema, declared_columns: pa.Schema, required_names: Collection[str]
    ) -> None:
        self._converters = converters
        self.is_outgrown = False
        self._rescued_values: list[tuple[_ValuePath, Any]] = []
        self._convert_row = self._struct_converter(
            pa.struct(schema), declared_columns, {name.lower() for name in required_names}
        )

    def __call__(self, value: dict[str, Any]) -> dict[str, Any]:
        self._rescued_values = []
        self.is_outgrown = False
        row: dict[str, Any] = self._convert_row(value, ())
        if self._rescued_values:
            text = json_text({_path_text(path): misfit for path, misfit in self._rescued_values})
            row[RESCUED.name] = text.encode(errors="backslashreplace").decode()  # escapes lone surrogates
        return row

    def _field_converter(self, field: pa.Field, declared_field: pa.Field | None, is_required: bool) -> _Convert:
        """Builds the function that converts a field's value, given the value and its path.

        `declared_field` is the user's declaration of the field, if any. A list or map with a bad item is rescued as a
        whole, except that in a list of objects only the bad fields are rescued.
        """
        kind = field.type
        depth = 0
        while pa.types.is_list(kind):
            kind = kind.value_type
            depth = depth + 1
        if is_required or not pa.types.is_struct(kind):
            convert_value = self._converters.for_field(field)
            check = None if is_required or declared_field is not None else _build_type_check(known_type(field))
            has_times = pa.types.is_timestamp(innermost_type(kind)) or pa.types.is_date(innermost_type(kind))

            def convert_leaf(value: Any, path: _ValuePath) -> Any:
                typed_value = convert_value(value if check is None else check(value))
                # The converted time loses information, so rescue the original text as well.
                if has_times and has_inexact_time(value):
                    self._rescued_values.append((path, value))
                return typed_value

            return convert_leaf
        declared_type = pa.null() if declared_field is None else innermost_type(declared_field.type)
        convert = self._struct_converter(kind, declared_type if pa.types.is_struct(declared_type) else ())
        for _ in range(depth):
            convert = _list_converter(convert)
        return convert

    def _struct_converter(
        self, kind: pa.StructType, declared_fields: Iterable[pa.Field], required_names: Collection[str] = ()
    ) -> _Convert:
        """Builds the function that converts an object to a struct, and rescues the fields that do not fit.

        Declared and required fields are strict: their names match in any case, and a bad value raises UnfitValue.
        """
        user_fields = {field.name.lower(): field for field in declared_fields}
        fields = {
            f.name: self._field_converter(f, user_fields.get(f.name.lower()), f.name.lower() in required_names)
            for f in kind
        }
        folded_names = {name.lower(): name for name in fields}
        strict_names = {
            lower: name for lower, name in folded_names.items() if lower in user_fields or lower in required_names
        }

        def convert(value: Any, path: _ValuePath) -> dict[str, Any]:
            if type(value) is not dict:
                raise UnfitValue("it is not an object")
            row = {}
            rescued_values = self._rescued_values
            spellings = {} if value.keys() <= fields.keys() else _match_spellings(value, strict_names)
            for name, field_value in value.items():
                if field_value is None:
                    continue
                field_name = spellings.get(name) or name
                field_path = (*path, name)
                rescued_count = len(rescued_values)
                if field_name not in fields:
                    self.is_outgrown |= name.lower() not in folded_names
                    rescued_values.append((field_path, field_value))
                    continue
                try:
                    row[field_name] = fields[field_name](field_value, field_path)
                except (ValueError, ArithmeticError) as error:
                    if field_name.lower() in strict_names:
                        raise UnfitValue.in_field(field_name, error) from None
                    self.is_outgrown |= isinstance(error, SchemaOutgrown)
                    # The whole field is rescued, which replaces anything that was already rescued from inside it.
                    rescued_values[rescued_count:] = [(field_path, field_value)]
            return row

        return convert


def has_inexact_time(value: Any) -> bool:
    """Whether the value has text with nanoseconds, or with a UTC offset that may be the end of a range of times."""
    if type(value) is str:
        return re.search(NANOSECONDS, value) is not None or may_be_range(value)
    children = value.values() if type(value) is dict else value if type(value) in (list, tuple) else ()
    return any(map(has_inexact_time, children))


def _build_type_check(kind: pa.DataType) -> Callable[[Any], Any]:
    """Builds a function that returns its value, or raises UnfitValue if storing it would change its JSON type.

    It refuses text for a number or boolean column, and non-text for a text column, because the original value could not
    be recovered.
    """
    check_item = None
    if pa.types.is_list(kind):
        check_item = _build_type_check(kind.value_type)
    elif pa.types.is_map(kind):
        check_item = _build_type_check(kind.item_type)
    container = list if pa.types.is_list(kind) else dict
    is_text = pa.types.is_string(kind)
    is_parsed = (
        pa.types.is_integer(kind)
        or pa.types.is_floating(kind)
        or pa.types.is_decimal(kind)
        or pa.types.is_boolean(kind)
    )

    def check(value: Any) -> Any:
        has_text = type(value) is str
        would_be_parsed = is_parsed and has_text
        would_become_text = is_text and not has_text and value is not None
        if would_be_parsed or would_become_text:
            raise UnfitValue("it has another type than its column")
        if check_item is not None and type(value) is container:
            items = value.values() if type(value) is dict else value
            for item in items:
                check_item(item)
        return value

    return check


def _list_converter(convert_item: _Convert) -> _Convert:
    def convert(value: Any, path: _ValuePath) -> list[Any]:
        if type(value) is not list:
            raise UnfitValue("it is not a list")
        return [None if item is None else convert_item(item, (*path, index)) for index, item in enumerate(value)]

    return convert


def _path_text(path: _ValuePath) -> str:
    """As in `items[0].price`, or `labels["app.name"]` for a name that would be ambiguous."""
    steps = (
        f".{step}" if type(step) is str and _PLAIN_NAME.fullmatch(step) else f"[{json_text(step)}]" for step in path
    )
    return "".join(steps).removeprefix(".")


class _FieldTree:
    """The fields that a column or nested field has been given, by lower case. None if its type can have none."""

    def __init__(self, name: str, field: pa.Field | None = None) -> None:
        """Builds the tree from an existing `field`. `map_depths` says which of its list and map levels are maps."""
        self.name = name
        self.map_depths = set[int]()
        self.fields: dict[str, _FieldTree] | None = {}
        if field is not None and not is_placeholder(field):
            kind = field.type
            depth = 0
            while pa.types.is_list(kind) or pa.types.is_map(kind):
                if pa.types.is_map(kind):
                    self.map_depths.add(depth)
                kind = kind.item_type if pa.types.is_map(kind) else kind.value_type
                depth = depth + 1
            self.fields = {f.name.lower(): _FieldTree(f.name, f) for f in kind} if pa.types.is_struct(kind) else None


def admit_fields(
    schema: pa.Schema,
    objects: Iterable[dict[str, Any]],
    free_columns: int,
    required_columns: Sequence[str],
    declared_columns: Sequence[str],
) -> list[dict[str, Any]]:
    """Returns copies of the objects with only the fields from which a schema may be inferred.

    At most `free_columns` new fields are admitted, apart from required and declared columns. Fields are admitted in
    order of arrival, so that the result does not depend on how records are batched.
    """
    root = _FieldTree("", pa.field("", pa.struct(schema)))
    required_names = {name.lower(): name for name in required_columns}
    strict_names = required_names | {name.lower(): name for name in declared_columns}
    in_declared = False

    def prune(value: Any, parent: _FieldTree, depth: int, nesting: int = 0) -> Any:
        """Prunes one value. `depth` counts all levels from the row, and `nesting` those within this field."""
        nonlocal free_columns, in_declared
        if type(value) is str and not in_declared and as_number(value) is not None:
            # Blank a number in quotes, so that it counts as text and does not widen a numeric column.
            return ""
        if type(value) not in (list, dict):
            return value
        # Stop short of the depth limit, because the type of an empty list or object needs further levels.
        if depth > MAX_DEPTH - 4:
            return None
        if type(value) is list:
            return [prune(element, parent, depth + 1, nesting + 1) for element in value]
        if nesting in parent.map_depths:
            return {name: prune(child, parent, depth + 2, nesting + 1) for name, child in value.items()}
        if parent.fields is None:
            return value
        pruned_object = {}
        for name, child in value.items():
            folded_name = name.lower()
            is_strict = not depth and folded_name in strict_names
            in_declared = in_declared if depth else is_strict
            # Skip nulls, and other spellings of a strict column if its exact spelling is present too.
            if child is None or (
                is_strict and name != strict_names[folded_name] and strict_names[folded_name] in value
            ):
                continue
            if folded_name not in parent.fields:
                # Invalid Unicode and reserved top-level names cannot become columns.
                if _SURROGATE.search(name) or (
                    not depth and (folded_name == RESCUED.name or column_name(name) != name)
                ):
                    continue
                # An empty object already counts as one column, so its first field is free.
                if parent.fields or not depth:
                    if free_columns <= 0 and not is_strict:
                        continue
                    free_columns -= 1
                parent.fields[folded_name] = _FieldTree(name)
            if is_strict or parent.fields[folded_name].name == name:
                pruned_object[name] = (
                    child
                    if is_strict and folded_name in required_names
                    else prune(child, parent.fields[folded_name], depth + 1)
                )
        return pruned_object

    return [prune(row, root, 0) for row in objects]
