"""Conversion between a table's properties, which are text, and a topic's partition count and settings."""

from collections.abc import Mapping
from dataclasses import fields
from types import NoneType, UnionType
from typing import Any, get_args, get_origin

from jjq import InvalidArgument, Topic, TopicConfig
from jjq.base.suggestions import did_you_mean
from jjq.config import DEFAULT_COMPRESSION
from jjq.plans.preconditions import APPEND_ONLY
from pyspark_jjq.adapter.options import CONNECTION_OPTIONS
from pyspark_jjq.options.values import parse_long, suggest_name
from pyspark_jjq.write.partition_columns import PARTITIONED_BY

INHERITED_SETTINGS = ("key", "partitions", "sequence_by")  # what a copy of a keyed topic's changes takes from it
INHERITED_KEY = "jjq.table"  # the metadata of the column `_deleted` that carries them
PROVIDER = "jjq.provider"  # the property with the format that a table was created as, by acceptFormats

# An ephemeral topic would not outlive the statement, and kafka_settings apply nothing.
_OMITTED_SETTINGS = ("ephemeral", "max_records", "when_full", "boot_id", "kafka_settings", "properties")
# Names that would seem to take effect, or would store a credential, if they were accepted as a user's own.
_RESERVED_NAMES = (*_OMITTED_SETTINGS, *CONNECTION_OPTIONS, "topic")
_KEY_SYNONYMS = ("primarykey", "primarykeys", "keycolumn", "keycolumns", "uniquekey", "pk")
# The type of each setting. Durations are stored in microseconds, but given as text with a unit.
_SETTING_TYPES: dict[str, Any] = {"partitions": int} | {
    field.name.removesuffix("_us"): str | None if field.name.endswith("_us") else field.type
    for field in fields(TopicConfig)
    if field.name not in (*_OMITTED_SETTINGS, "replaced_history_us")  # `history` sets that field
}


def setting_name(name: str) -> str | None:
    """Return the setting that a property or sink option names, as `retention_bytes` or `retentionBytes` does."""
    return next(
        (setting for setting in _SETTING_TYPES if setting.replace("_", "") == name.lower().replace("_", "")), None
    )


def settings_of(properties: Mapping[str, str | None]) -> dict[str, Any]:
    """Convert table properties to arguments for `create_topic` or `alter_topic`, which check the values.

    A value of None restores the default. If two properties name the same setting, the later property counts.
    """
    settings: dict[str, Any] = {}
    for property_name, text in properties.items():
        if (name := setting_name(property_name.removeprefix("option."))) is None:
            if text is not None:
                _check_own_name(property_name)
                if property_name.lower() == APPEND_ONLY.lower() and text.lower() not in ("true", "false"):
                    raise InvalidArgument(f"{APPEND_ONLY} must be true or false, not {text!r}")
            settings.setdefault("properties", {})[property_name] = text
        elif text is None:
            settings[name] = (
                1 if name == "partitions" else getattr(TopicConfig(compression=DEFAULT_COMPRESSION), name, None)
            )
        else:
            settings[name] = (text or None) if name == "comment" else _parse_value(text.strip(), _SETTING_TYPES[name])
    return settings


def _check_own_name(property_name: str) -> None:
    """Raise InvalidArgument if a user-defined property was probably meant as a setting.

    Names from the OPTIONS clause, which have the prefix `option.`, must always be settings.
    """
    name = property_name.removeprefix("option.")
    # The word "key" is too short for `did_you_mean`, so check for swapped letters here.
    means_key = _normalize_name(name) in _KEY_SYNONYMS or sorted(name.lower()) == sorted("key")
    suggestion = did_you_mean("key" if means_key else name, list(_SETTING_TYPES))
    if (name.startswith("user.") or name == PARTITIONED_BY) and name == property_name:
        return
    if suggestion or name != property_name or _normalize_name(name) in map(_normalize_name, _RESERVED_NAMES):
        raise InvalidArgument(
            f"a table has no setting {name!r}; {suggestion or suggest_name(name, list(_SETTING_TYPES))} "
            f"(for a property of your own, put 'user.{name}' in TBLPROPERTIES)"
        )


def _normalize_name(name: str) -> str:
    return "".join(filter(str.isalnum, name.lower()))


def _parse_value(text: str, setting_type: Any) -> Any:
    alternatives = get_args(setting_type) if isinstance(setting_type, UnionType) else (setting_type,)
    classes = {get_origin(alternative) or alternative for alternative in alternatives}
    if tuple in classes and not (bool in classes and text.lower() in ("true", "false")):
        return [element.strip() for element in text.split(",")]
    if bool in classes:
        return {"true": True, "false": False}.get(text.lower(), text)
    if NoneType in classes and text.lower() == "none":
        return None
    return parse_long(text) if int in classes and parse_long(text) is not None else text


def properties_of(topic: Topic) -> dict[str, str]:
    """Return the properties that would create such a topic."""
    defaults = TopicConfig().to_settings()
    properties = {"partitions": str(topic.partitions)}
    for name, value in topic.config.to_settings().items():
        if value != defaults[name] and name not in _OMITTED_SETTINGS:
            properties[name] = ",".join(value) if isinstance(value, tuple) else str(value)
    properties["compression"] = topic.config.compression or "none"  # the default depends on the release
    return {name: text for name, text in topic.config.properties if not setting_name(name)} | properties
