"""Creates an instance of a user's class from stored fields, without converting them a second time.

A pushed object's fields have already passed its validators, but those of a pushed dict have not, and a record does not
say which it was. So the validators always run, and their result is compared with the stored fields,
unless the caller says that it was a dict.
"""

import contextlib
import dataclasses
import functools
import inspect
import logging
import math
import sys
from annotationlib import Format
from collections.abc import Callable, Collection, Mapping, Sequence
from contextvars import ContextVar
from numbers import Number
from typing import Any, get_args

from jjq.base.checks import short_repr

type FieldValues = dict[str, Any]
# What a validator raises for input that it does not expect.
VALIDATION_ERRORS = (TypeError, ValueError, AttributeError, LookupError)
_ROUND_TRIP = {"round_trip": True, "warnings": False}
PUSHED_AS: ContextVar[str | None] = ContextVar("pushed_as", default=None)  # the argument of the running `Record.to`


class AmbiguousValue(Exception):
    """The stored fields could stand for different objects."""


@functools.lru_cache(1024)
def warn_once(subject: object, message: str) -> None:
    logging.getLogger("jjq").warning("Record.to: %s %s", subject, message)


def _refuse_object_guess(kind: type, names: Collection[str]) -> None:
    """Raises AmbiguousValue if there are fields whose stored values are valid both as input and as validated values."""
    if names and PUSHED_AS.get() is None:
        raise AmbiguousValue(
            f"{kind.__name__} converts {min(names)!r}, and the record does not say whether that has happened; pass "
            "pushed_as='object' if producers push instances, or pushed_as='dict' if they push dicts or JSON"
        )


def _warn_of_dict_guess(kind: type, names: Collection[str]) -> None:
    """Warns of fields that get the validators' values, as in pydantic's own `model_validate`."""
    for name in names if PUSHED_AS.get() is None else ():
        warn_once(
            kind,
            f"changes the stored value of {name!r}, so the result depends on what was pushed; assuming "
            "pushed_as='dict'; pass pushed_as='object' or 'dict' to choose",
        )


def construct(kind: Any, copy_values: Callable[[], FieldValues]) -> Any:
    """Creates a dataclass or pydantic model from stored fields, so that its validators do not convert them twice.

    The stored values are tried first. Each field that a validator changes or refuses is then tried in serialised form,
    in pydantic's "python" mode and then its "json" mode, and finally the whole object is tried as JSON. A remaining
    change is accepted only if it is a normalisation. `copy_values` returns a new copy of the fields each time, because
    validators may modify them.
    """
    field_values = copy_values()
    if PUSHED_AS.get() == "dict":
        return _instantiate(kind, field_values)
    names = pydantic_fields(kind) if hasattr(kind, "__pydantic_validator__") else field_values
    stored_values = {name: snapshot(value) for name, value in field_values.items() if name in names}
    instance, wrong_fields = _try_instantiate(kind, field_values, stored_values, ())
    # The text of a `Json` field may be unparsed JSON or an already parsed string. Warn if both readings are valid.
    for name in _json_fields(kind) if instance is not None and PUSHED_AS.get() is None else ():
        is_accepted = name in stored_values and name not in wrong_fields
        if is_accepted and _snapshot_field(instance, name) != stored_values[name]:
            quoted_inputs = _serialize_fields(kind, copy_values(), {name: "python"})
            _warn_of_dict_guess(kind, {name} - _try_instantiate(kind, quoted_inputs, stored_values, [name])[1])
    if instance is not None and not wrong_fields:
        return instance
    converted_fields = set() if instance is None else wrong_fields  # the fields that are also valid as input
    converted_fields = {name for name in converted_fields if not _is_decoded_base64(kind, name, stored_values[name])}
    modes: dict[str, str] = {}  # of the fields that are passed in serialised form

    def build_inputs() -> FieldValues:
        return _serialize_fields(kind, copy_values(), modes)

    if hasattr(kind, "__pydantic_serializer__"):  # a serializer may undo what its validator does
        abandoned_fields: set[str] = set()
        while pending_fields := wrong_fields - abandoned_fields:
            for name in pending_fields:
                if modes.get(name) == "json":
                    del modes[name]
                    abandoned_fields.add(name)
                else:
                    modes[name] = "json" if name in modes else "python"
            instance, wrong_fields = _try_instantiate(kind, build_inputs(), stored_values, modes)
        if instance is not None and not wrong_fields:
            _refuse_object_guess(kind, converted_fields)
            return instance
        with contextlib.suppress(*VALIDATION_ERRORS):
            text = kind.__pydantic_serializer__.to_json(
                _build_unvalidated(kind, copy_values()), by_alias=True, **_ROUND_TRIP
            )
            instance = kind.__pydantic_validator__.validate_json(text)
            if {name: _snapshot_field(instance, name) for name in stored_values} == stored_values:
                _refuse_object_guess(kind, converted_fields)
                return instance
        _refuse_object_guess(kind, converted_fields & modes.keys())
    return _accept_normalization(kind, build_inputs, stored_values)


@functools.lru_cache(256)
def _json_fields(kind: Any) -> list[str]:
    """The fields that use pydantic's `Json`. Their stored text may be JSON, or a string that was parsed from JSON."""

    def has_json(hint: Any) -> bool:
        return sys.modules["pydantic"].Json in (hint, type(hint)) or any(map(has_json, get_args(hint)))

    fields = pydantic_fields(kind) if hasattr(kind, "__pydantic_validator__") else {}
    return [name for name, info in fields.items() if has_json(info.rebuild_annotation())]


def _is_decoded_base64(kind: Any, name: str, value: Any) -> bool:
    """Whether a Base64 field has binary content. pydantic accepts that as input too, by skipping invalid bytes."""
    if not _has_binary_content(value) or not hasattr(kind, "__pydantic_validator__"):
        return False
    pydantic = sys.modules["pydantic"]
    encoders = (pydantic.types.Base64Encoder, pydantic.types.Base64UrlEncoder)

    def has_base64(hint: Any) -> bool:
        return getattr(hint, "encoder", None) in encoders or any(map(has_base64, get_args(hint)))

    return has_base64(pydantic_fields(kind)[name].rebuild_annotation())


def _has_binary_content(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_binary_content, value.values()))
    if isinstance(value, list | tuple | set):
        return any(map(_has_binary_content, value))
    return isinstance(value, bytes) and not value.isascii()


def _try_instantiate(
    kind: Any, inputs: FieldValues, stored_values: FieldValues, serialized_fields: Collection[str]
) -> tuple[Any, set[str]]:
    """Returns an instance built from `inputs`, or None, and the fields that its validators changed or refused.

    The fields in `serialized_fields` must come out exactly equal to their stored values.
    """
    try:
        instance = _instantiate(kind, inputs)
    except VALIDATION_ERRORS as error:
        # If the error names no stored field, all fields count as refused.
        return None, _refused_fields(kind, error) & stored_values.keys() or set(stored_values)
    changed_fields = {
        name for name, value in stored_values.items() if _is_changed(value, _snapshot_field(instance, name))
    }
    # The snapshots are wrapped in lists so that a NaN compares equal to itself.
    unequal_fields = {name for name in serialized_fields if [_snapshot_field(instance, name)] != [stored_values[name]]}
    return instance, changed_fields | unequal_fields


def _accept_normalization(kind: Any, build_inputs: Callable[[], FieldValues], stored_values: FieldValues) -> Any:
    """Returns an instance whose validators only normalise the stored values, or raises AmbiguousValue.

    A change is a normalisation if a second validation does not repeat it, as with stripping spaces from the text of a
    pushed dict.
    """
    instance = _instantiate(kind, build_inputs())
    changed_values = {
        name: new_value
        for name, old_value in stored_values.items()
        if _is_changed(old_value, new_value := _snapshot_field(instance, name))
    }
    wrong_fields = list(changed_values)
    if PUSHED_AS.get() != "object":
        with contextlib.suppress(*VALIDATION_ERRORS):
            wrong_fields = _find_repeated_changes(kind, build_inputs(), instance, changed_values)
        # A validator that divides stops changing a number at 0 or -1, which looks like a normalisation. Test such a
        # field again with a much larger number.
        suspects = [
            name for name, value in changed_values.items() if type_family(type(value)) is Number and value in (0, -1)
        ]
        for name in suspects:
            with contextlib.suppress(*VALIDATION_ERRORS, ArithmeticError):
                scaled_instance = _instantiate(kind, build_inputs() | {name: stored_values[name] * 10**12})
                wrong_fields += _find_repeated_changes(kind, build_inputs(), scaled_instance, [name])
    if not wrong_fields:
        _warn_of_dict_guess(kind, changed_values)
        return instance
    name = wrong_fields[0]
    advice = ""
    if hasattr(kind, "__pydantic_validator__"):
        advice = ", or add a field_serializer that undoes the change and pass pushed_as='object'"
    raise AmbiguousValue(
        f"{kind.__name__} changes {name!r} each time it is created, here from {short_repr(stored_values[name])} to "
        f"{short_repr(changed_values[name])}; if the record was pushed as a dict or as JSON, pass pushed_as='dict'; "
        f"otherwise convert the value before you create the object{advice}"
    )


def _find_repeated_changes(kind: Any, inputs: FieldValues, instance: Any, names: Collection[str]) -> list[str]:
    first_values = {name: _snapshot_field(instance, name) for name in names}
    second_instance = _instantiate(kind, inputs | {name: getattr(instance, name) for name in names})
    return [name for name, value in first_values.items() if _is_changed(value, _snapshot_field(second_instance, name))]


def snapshot(value: Any) -> Any:
    """Returns a deep copy for comparisons. All NaNs become one object, so that they are equal inside a container."""
    kind = type(value)
    if kind is int or kind is str or value is None:
        return value
    if isinstance(value, dict):
        return {key: snapshot(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        items = list(map(snapshot, value))
        return items if isinstance(value, list) else (*items, kind)
    names = getattr(kind, "__dataclass_fields__", None) or getattr(kind, "model_fields", None)
    if names is not None:
        return {"__class__": kind} | {name: _snapshot_field(value, name) for name in names}
    if isinstance(value, float) and math.isnan(value):
        return math.nan
    return set(value) if isinstance(value, set) else value


def _snapshot_field(instance: Any, name: str) -> Any:
    return snapshot(getattr(instance, name, None))


def type_family(kind: type) -> type:
    """Returns str, bytes or Number for their subclasses, which can share a column. Otherwise returns `kind`."""
    return next((base for base in (str, bytes, Number) if issubclass(kind, base)), kind)


def _is_changed(old_value: Any, new_value: Any) -> bool:
    """Returns whether two snapshots differ.

    A change of type usually means that the value was only parsed, as from text to a date, and does not count. It counts
    if the new value is None, or if the old value was text in a pushed object.
    """
    if old_value is new_value:
        return False
    if type(old_value) is not type(new_value) and type_family(type(old_value)) is not type_family(type(new_value)):
        return new_value is None or (type(old_value) is str and PUSHED_AS.get() == "object")
    if isinstance(old_value, dict):
        if old_value.keys() != new_value.keys():
            return True
        return any(_is_changed(item, new_value[key]) for key, item in old_value.items())
    if isinstance(old_value, list | tuple):
        return len(old_value) != len(new_value) or any(map(_is_changed, old_value, new_value, strict=False))
    return bool(old_value != new_value)


def _refused_fields(kind: Any, error: Any) -> set[str]:
    if not (hasattr(kind, "__pydantic_validator__") and isinstance(error, sys.modules["pydantic"].ValidationError)):
        return set()
    error_names = {*problem["loc"][:1] for problem in error.errors()}
    fields = pydantic_fields(kind).items()
    return error_names | {name for name, info in fields for path in alias_paths(info) if path[0] in error_names}


def _build_unvalidated(kind: Any, values: FieldValues) -> Any:
    instance = kind.model_construct(**values) if hasattr(kind, "model_construct") else object.__new__(kind)
    for name in values.keys() & pydantic_fields(kind):  # model_construct would prefer another field's alias
        object.__setattr__(instance, name, values[name])
    return instance


def _serialize_fields(kind: Any, values: FieldValues, modes: Mapping[str, str]) -> FieldValues:
    """Returns `values` with each field in `modes` serialised in its pydantic mode, "python" or "json".

    A field keeps its value if its serializer fails or excludes it.
    """
    serialized_values = {}
    is_root = getattr(kind, "__pydantic_root_model__", False)
    for name, mode in modes.items():
        with contextlib.suppress(*VALIDATION_ERRORS):
            options = {"mode": mode, "include": None if is_root else {name}, "by_alias": False, **_ROUND_TRIP}
            output = kind.__pydantic_serializer__.to_python(_build_unvalidated(kind, values), **options)
            serialized_values[name] = output if is_root else output[name]
    return values | serialized_values


def pydantic_fields(kind: Any) -> Mapping[str, Any]:
    fields: Mapping[str, Any] = kind.model_fields if hasattr(kind, "model_fields") else kind.__pydantic_fields__
    return fields


def pydantic_config(kind: Any) -> Mapping[str, Any]:
    return getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", {})


def alias_paths(info: Any) -> list[Sequence[Any]]:
    """The aliases of a pydantic field, each as a path of names and list indexes."""
    alias = info.validation_alias or info.alias
    return [] if alias is None else [getattr(choice, "path", [choice]) for choice in getattr(alias, "choices", [alias])]


def _instantiate(kind: Any, values: FieldValues) -> Any:
    """Creates an instance of `kind`, running its validators. Fields with `init=False` are assigned afterwards."""
    if getattr(kind, "__pydantic_root_model__", False):
        return kind(*values.values())
    fields = dataclasses.fields(kind) if hasattr(kind, "__dataclass_fields__") else ()
    non_init_values = {
        field.name: values.pop(field.name) for field in fields if not field.init and field.name in values
    }
    instance = _validate_model(kind, values) if hasattr(kind, "__pydantic_validator__") else kind(**values)
    for name, value in non_init_values.items():
        object.__setattr__(instance, name, value)
    return instance


def _validate_model(kind: Any, values: FieldValues) -> Any:
    """Creates a pydantic instance from values that are keyed by field name, even if the class expects aliases."""
    has_init = getattr(kind, "__pydantic_custom_init__", False)
    validator = kind.__pydantic_validator__
    if not has_init and tuple(map(int, sys.modules["pydantic"].VERSION.split(".")[:2])) >= (2, 11):
        return validator.validate_python(values, by_alias=False, by_name=True)
    # pydantic before 2.11 lacks `by_name`, and a custom __init__ validates without it. Pass each value under its first
    # alias instead, which may be a nested path.
    fields = pydantic_fields(kind)
    parameters = inspect.signature(kind.__init__, annotation_format=Format.FORWARDREF).parameters if has_init else {}
    aliased_fields = fields.keys() - parameters if pydantic_config(kind).get("validate_by_alias", True) else set()
    inputs: dict[Any, Any] = {}
    for name, value in values.items():
        input_paths = (name in aliased_fields and alias_paths(fields[name])) or [[name]]
        *parents, leaf = input_paths[0]
        target = inputs
        for step in parents:
            target = target.setdefault(step, {})
        target[leaf] = value
    instance = validator.validate_python(inputs)
    unset_fields = values.keys() & fields.keys() - instance.model_fields_set if has_init else ()
    for name in unset_fields:
        if getattr(instance, name) != values[name]:
            raise AmbiguousValue(f"{kind.__name__}.__init__ drops {name!r}; pass it on, under its alias if it has one")
    return instance
