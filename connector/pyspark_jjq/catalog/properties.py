"""Conversion between a table's properties, which are text, and a topic's partition count and settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from jjq import InvalidArgument, Topic, TopicConfig
from jjq.integration import format_duration
from pyspark_jjq.options.values import number, suggest_name

INHERITED = ("key", "partitions", "sequence_by")  # what a copy of a keyed topic's changes takes from it
INHERITED_KEY = "jjq.table"  # the metadata of the column `_deleted` that carries them

# An ephemeral topic would not outlive the statement, and kafka_settings apply nothing.
_LEFT_OUT = ("ephemeral", "max_records", "when_full", "boot_id", "kafka_settings", "comment", "properties")
# The annotation of each setting. Durations are stored in microseconds, but given as text with a unit.
_TYPES = {"partitions": "int"} | {
    each.name.removesuffix("_us"): "str | None" if each.name.endswith("_us") else str(each.type)
    for each in fields(TopicConfig)
    if each.name not in _LEFT_OUT
}


def setting_name(name: str) -> str | None:
    """Return the setting that a property or sink option names, as `retention_bytes` or `retentionBytes` does."""
    return next((each for each in _TYPES if each.replace("_", "") == name.lower().replace("_", "")), None)


def settings_of(properties: Mapping[str, str]) -> dict[str, Any]:
    """Return arguments for `create_topic`, which checks the values. Of two names for a setting, the later counts."""
    settings = {}
    for given, text in properties.items():
        if (name := setting_name(given)) is None:
            raise InvalidArgument(f"a table has no property {given!r}; {suggest_name(given, list(_TYPES))}")
        settings[name] = _value(text.strip(), _TYPES[name])
    return settings


def _value(text: str, annotation: str) -> Any:
    if "tuple" in annotation and not ("bool" in annotation and text.lower() in ("true", "false")):
        return [each.strip() for each in text.split(",")]
    if "bool" in annotation:
        return {"true": True, "false": False}.get(text.lower(), text)
    if "None" in annotation and text.lower() == "none":
        return None
    return number(text) if "int" in annotation and number(text) is not None else text


def properties_of(topic: Topic) -> dict[str, str]:
    """Return the properties that would create such a topic."""
    defaults, properties = TopicConfig().to_dict(), {"partitions": str(topic.partitions)}
    for name, value in topic.config.to_dict().items():
        if value != defaults[name] and name not in _LEFT_OUT:
            text = ",".join(value) if isinstance(value, tuple) else str(value)
            properties[name.removesuffix("_us")] = format_duration(value) if name.endswith("_us") else text
    return properties
