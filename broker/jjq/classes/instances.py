"""Rebuilds instances of dataclasses, pydantic models, named tuples and typed dicts from the values of records."""

import contextlib
import dataclasses
import enum
import functools
import sys
import typing
from collections.abc import Callable, Container, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID

from jjq.base.checks import short_repr
from jjq.classes.annotations import aliased_type, is_path_or_url
from jjq.classes.constructors import (
    PUSHED_AS,
    VALIDATION_ERRORS,
    AmbiguousValue,
    FieldValues,
    alias_paths,
    construct,
    pydantic_config,
    pydantic_fields,
    snapshot,
    type_family,
    warn_once,
)
from jjq.classes.exclusions import always_excluded_names
from jjq.classes.json_dicts import has_text, json_depth, json_names_of, mark_structs, parse_json, with_json_names
from jjq.errors import InvalidArgument, SchemaMismatch

_SCALARS = frozenset({bool, int, float, str, bytes, Decimal, date, datetime, time, timedelta})


class _Field(NamedTuple):
    annotation: Any
    has_default: bool
    aliases: Sequence[Sequence[Any]] = ()


class _UnparsedValue(ValueError):
    """A value is not a valid literal, enum, UUID or URL. A pydantic validator may still turn it into one."""


def to_instance(kind: Any, value: Any, subject: str, pushed_as: str | None = None) -> Any:
    """Converts a record's value to an instance of the class `kind`. `subject` names the record in errors."""
    if not isinstance(kind, type) or _fields(kind) is None:
        raise InvalidArgument(f"expected a dataclass, pydantic model, NamedTuple or TypedDict, not {short_repr(kind)}")
    if pushed_as not in (None, "object", "dict"):
        raise InvalidArgument(f"pushed_as must be 'object' or 'dict', not {short_repr(pushed_as)}")
    if not isinstance(value, dict):
        raise SchemaMismatch(f"{subject} has no columns; decode its value, or create the topic with a schema")
    if value.get("_deleted"):
        raise SchemaMismatch(f"{subject} is a deletion; check record.value['_deleted'] first")
    row = {name: cell for name, cell in value.items() if name != "_deleted"}
    if json_names := json_names_of(value):
        row |= {name: mark_structs(row[name]) for name in json_names if name in row}
        row = with_json_names(row, json_names)
    token = PUSHED_AS.set(pushed_as)
    try:
        return _convert_value(kind, row)
    except (*VALIDATION_ERRORS, AmbiguousValue) as error:
        raise SchemaMismatch(f"{subject} does not fit {kind.__name__}: {error}") from error
    finally:
        PUSHED_AS.reset(token)


@functools.lru_cache(256)
def _fields(kind: Any) -> Mapping[str, _Field] | None:
    """Returns the fields of a pydantic model, dataclass, TypedDict or NamedTuple, or None for any other class."""
    if hasattr(kind, "__pydantic_validator__"):
        return {name: _pydantic_field(info) for name, info in pydantic_fields(kind).items()}
    if not (dataclasses.is_dataclass(kind) or typing.is_typeddict(kind) or hasattr(kind, "_field_defaults")):
        return None
    try:
        hints = typing.get_type_hints(kind)
    except NameError as error:
        raise InvalidArgument(
            f"cannot resolve the annotations of {kind.__name__}: {error}; define its types at module level"
        ) from error
    if typing.is_typeddict(kind):
        return {name: _Field(hint, name in kind.__optional_keys__) for name, hint in hints.items()}
    if not dataclasses.is_dataclass(kind):
        return {name: _Field(hints.get(name, Any), name in kind._field_defaults) for name in kind._fields}
    # A field is required if it has neither a default nor a default factory, and __init__ takes it.
    no_default = (dataclasses.MISSING, dataclasses.MISSING, True)
    return {
        field.name: _Field(hints[field.name], (field.default, field.default_factory, field.init) != no_default)
        for field in dataclasses.fields(kind)
    }


@functools.lru_cache(256)
def defaulted_fields(kind: Any) -> Sequence[str]:
    """The fields in which `to_instance` replaces a null with a default other than None."""
    try:
        fields = _fields(kind) or {}
        names = [name for name, field in fields.items() if field.has_default and not _allows_none(field.annotation)]
    except Exception:  # noqa: BLE001 - annotations can raise anything, and a push does not need them
        return ()
    infos = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", {})
    defaults = getattr(kind, "_field_defaults", None) or {name: infos[name].default for name in names}
    return [name for name in names if defaults[name] is not None]


def _pydantic_field(info: Any) -> _Field:
    choosers = [metadata for metadata in (info, *info.metadata) if _discriminator(metadata)]
    annotation = Annotated[info.annotation, choosers[0]] if choosers else info.annotation
    return _Field(annotation, not info.is_required(), alias_paths(info))


def _discriminator(metadata: Any) -> Any:
    """The function in pydantic's `Discriminator`, which may be inside a `Field`."""
    chooser = getattr(metadata, "discriminator", None)
    return chooser if chooser is None or callable(chooser) else _discriminator(chooser)


def _convert_value(kind: Any, value: Any, exact: bool = False) -> Any:
    """Converts a stored value to the annotated type `kind`.

    With `exact`, it also refuses a value that could not have come from an instance of `kind`. This tells the members of
    a union apart.
    """
    if value is None:
        if exact and not _allows_none(kind):
            raise ValueError(f"null is not {short_repr(kind)}")
        if isinstance(kind, enum.EnumType) and _allows_none(kind):
            return kind(None)  # the member whose value is None
        return None
    if type(value) is kind and kind in _SCALARS:
        return value
    if kind is Any or kind is object or kind is getattr(sys.modules.get("pydantic.types"), "JsonValue", Any):
        # The annotation allows any type, so use the value's own. Arrow gives tuples only for the entries of a map.
        is_map = isinstance(value, dict) or (isinstance(value, list) and value and isinstance(value[0], tuple))
        kind = dict if is_map else type(value)
    origin = typing.get_origin(kind) or kind
    arguments = typing.get_args(kind)
    if origin is Annotated:
        return _convert_value(_tagged_member(arguments[0], arguments[1:], value), value, exact)
    if (alias_target := aliased_type(kind)) is not None:
        return _convert_value(alias_target, value, exact)
    if origin is Literal:
        for choice in arguments:
            if getattr(choice, "value", choice) == value:
                return choice
        raise _UnparsedValue(f"{short_repr(value)} is not one of {short_repr(list(arguments))}")
    if origin is UnionType:
        members = [member for member in arguments if member is not NoneType]
        if len(members) > 1:
            return _convert_union(members, value, exact)
        return _convert_value(members[0], value, exact)
    if not isinstance(origin, type):
        return value
    if (fields := _fields(origin)) is not None:
        return _convert_row(origin, fields, value if isinstance(value, dict) else dict(value), exact)
    if issubclass(origin, UUID) and isinstance(value, bytes):
        return origin(bytes=value)
    is_text = is_path_or_url(origin) or issubclass(origin, UUID)
    if issubclass(origin, enum.Enum) or (is_text and isinstance(value, str)):
        try:
            return origin(value)
        except ValueError as error:
            raise _UnparsedValue(error) from None
    if isinstance(value, list | dict) and origin not in _SCALARS:
        return _convert_collection(origin, arguments, value, exact)
    checks_family = exact and (is_text or arguments or origin in _SCALARS)
    if checks_family and type_family(origin) is not type_family(type(value)):
        raise ValueError(f"{short_repr(value)} is not {origin.__name__}")
    return value


def _convert_row(kind: Any, fields: Mapping[str, _Field], row: FieldValues, exact: bool) -> Any:
    """Converts a row or struct to an instance of the record class `kind`."""
    json_depths = _json_depths(kind)

    def build(json_columns: Container[str], parsed_fields: Container[str]) -> Any:
        """Parses the text in those columns and for those fields, wherever the field can only be a dict."""

        def json_depth_of(field_name: str, column: str) -> int | None:
            return json_depths.get(field_name) if column in json_columns or field_name in parsed_fields else None

        build_values = functools.partial(
            _field_values, kind, fields, row, exact, json_depth_of if json_depths else None
        )
        return kind(**build_values()) if issubclass(kind, dict | tuple) else construct(kind, build_values)

    if not json_depths or issubclass(kind, dict):
        return build((), json_depths)
    # The class may expect text, and parse it in a validator, `__post_init__` or `__new__`.
    json_names = json_names_of(row)
    errors = []
    for json_columns in [json_names, ()] if json_names else [()]:
        try:
            instance = build(json_columns, ())
        except (*VALIDATION_ERRORS, AmbiguousValue) as error:
            errors.append(error)
            continue
        text_fields = [name for name, depth in json_depths.items() if has_text(getattr(instance, name, None), depth)]
        return build(json_names, text_fields) if text_fields else instance
    if exact:  # another member of a union may take the text as it is
        raise errors[0]
    return build((), json_depths)


@functools.lru_cache(256)
def _json_depths(kind: Any) -> Mapping[str, int]:
    """Returns the `json_depth` of each field that has one."""
    depths = {name: json_depth(field.annotation) for name, field in (_fields(kind) or {}).items()}
    return {name: depth for name, depth in depths.items() if depth is not None}


def _tagged_member(kind: Any, metadata: Sequence[Any], value: Any) -> Any:
    """The member of a union that a discriminator function chooses, or else `kind` itself."""
    for choose in filter(None, map(_discriminator, metadata)):
        with contextlib.suppress(*VALIDATION_ERRORS):
            tag = choose(_convert_value(Any, value))
            for member in typing.get_args(kind) if tag else ():
                if any(getattr(item, "tag", None) == tag for item in getattr(member, "__metadata__", ())):
                    return member
    return kind


def _convert_union(members: Sequence[Any], value: Any, exact: bool) -> Any:
    """Converts a value to the first member of a union that fits, and checks that no other gives a different result.

    Exact conversions are tried first. Unless `exact` is set, lenient ones follow.
    """
    errors: list[Exception] = []
    for is_exact in [True] if exact else [True, False]:
        candidates = []
        errors = []
        for member in members:
            try:
                candidates.append(_convert_value(member, value, is_exact))
            except VALIDATION_ERRORS as error:
                errors.append(error)
        for candidate in candidates[1:]:
            _check_unambiguous(value, candidates[0], candidate)
        if candidates:
            return candidates[0]
    refusal = _UnparsedValue if all(isinstance(error, _UnparsedValue) for error in errors) else ValueError
    raise refusal(f"no member of the union fits: {'; '.join(map(str, errors))}")


def _check_unambiguous(value: Any, first_value: Any, other_value: Any) -> None:
    """Raises AmbiguousValue if two members of a union convert `value` to different results.

    Two forms of the same text or sequence, such as a list and a tuple, cause only a warning, unless the caller has said
    that an object was pushed. A pushed dict is never ambiguous.
    """
    if PUSHED_AS.get() == "dict" or snapshot([first_value]) == snapshot([other_value]):
        return
    kinds = type(first_value), type(other_value)
    problem = f"fits both {kinds[0].__name__} and {kinds[1].__name__}"
    is_text = all(kind in (str, UUID) or is_path_or_url(kind) for kind in kinds)
    is_sequence = set(kinds) == {list, tuple} and snapshot(list(first_value)) == snapshot(list(other_value))
    if PUSHED_AS.get() == "object" or not (is_text or is_sequence):
        raise AmbiguousValue(
            f"{short_repr(value)} {problem}; use one type, or give each class of the union a tag such as "
            "kind: Literal['refund']"
        )
    warn_once("a value", f"{problem}, and becomes the first; declare one type")


def _convert_collection(origin: type, arguments: Sequence[Any], value: Any, exact: bool) -> Any:
    """Converts a stored list, map or struct to the collection class `origin`, with the item types in `arguments`."""
    if issubclass(origin, Mapping):
        key_type, item_type = arguments if len(arguments) == 2 else (Any, Any)
        pairs = value.items() if isinstance(value, dict) else value
        mapping = {_convert_value(key_type, key, exact): _convert_value(item_type, item, exact) for key, item in pairs}
        if len(mapping) < len(value):
            raise ValueError(f"the map {short_repr(value)} repeats a key")
        return frozendict(mapping) if origin is frozendict else mapping
    if isinstance(value, dict):
        if exact:
            raise ValueError(f"{short_repr(value)} is not {origin.__name__}")
        return value
    if origin is tuple and arguments and arguments[-1] is not ...:
        return tuple(_convert_value(kind, item, exact) for kind, item in zip(arguments, value, strict=True))
    items = [_convert_value(arguments[0] if arguments else Any, item, exact) for item in value]
    return origin(items) if origin in (tuple, set, frozenset) else items


def _allows_none(kind: Any) -> bool:
    if (alias_target := aliased_type(kind)) is not None:
        return _allows_none(alias_target)
    if typing.get_origin(kind) in (UnionType, Literal, Annotated):
        return any(map(_allows_none, typing.get_args(kind)))
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return any(member.value is None for member in kind)
    return kind in (None, NoneType, Any, object)


def _field_values(
    kind: Any,
    fields: Mapping[str, _Field],
    row: FieldValues,
    exact: bool,
    json_depth_of: Callable[[str, str], int | None] | None,
) -> FieldValues:
    """Converts a row to the constructor arguments of `kind`, by field name.

    Each field takes the first non-null value among the columns that match its name or aliases. A null gives way to the
    field's default, unless the field allows None. Only pydantic classes get the remaining columns. `json_depth_of`
    takes a field and its column, and returns the depth of any text that must be parsed.
    """
    extra_values = {name: value for name, value in row.items() if name not in fields}
    extra_spellings = {name.lower(): name for name in extra_values}
    arguments = {}
    validates = hasattr(kind, "__pydantic_validator__")
    for name, field in fields.items():
        candidates: list[Any] = []
        for top_name, *nested_path in ([name], *field.aliases):
            column = top_name if top_name in row else extra_spellings.get(top_name.lower())
            # An alias may use another field's column only if this field has no candidate yet.
            if column is not None and not (candidates and column in fields):
                extra_values.pop(column, None)
                candidate = _value_at_path(row[column], nested_path)
                depth = None if json_depth_of is None else json_depth_of(name, column)
                if depth is not None:
                    candidate = parse_json(candidate, depth)
                candidates.append(candidate)
        if not candidates and not field.has_default:
            advice = "; it has exclude=True, so give it a default" if name in always_excluded_names(kind) else ""
            raise ValueError(f"there is no column or field {name!r}{advice}")
        # Records from before a column was added have null in it.
        value = next((value for value in candidates if value is not None), None)
        if candidates and (value is not None or not field.has_default or _allows_none(field.annotation)):
            try:
                arguments[name] = _convert_value(field.annotation, value, exact)
            except _UnparsedValue:
                if exact or not validates:
                    raise
                arguments[name] = _convert_value(Any, value)
    if extra_values and pydantic_config(kind).get("extra") != "allow":
        extra_values = {name: value for name, value in extra_values.items() if value is not None}
        if extra_values and exact:
            raise ValueError(f"{kind.__name__} has no field {next(iter(extra_values))!r}")
    takes_extra = extra_values and validates and not getattr(kind, "__pydantic_root_model__", False)
    return {**_convert_value(Any, extra_values), **arguments} if takes_extra else arguments


def _value_at_path(value: Any, path: Sequence[Any]) -> Any:
    """The value at the rest of an alias's path, or None."""
    try:
        for step in path:
            value = (value if isinstance(step, int) else dict(value))[step]
    except VALIDATION_ERRORS:
        return None
    return value
