"""Checks that reject a job's flags before Spark starts."""

from collections.abc import Sequence
from pathlib import Path

import jjq


class Refused(Exception):
    """The job cannot do what its flags ask for. The message says what to change."""


def find_topic(store: str | Path, name: str, *, with_schema: bool = False) -> jjq.Topic:
    """Return a topic's metadata. Its store is closed again, so the handle cannot read records.

    Raises JjqError if the store or topic is missing, and Refused if it lacks a required schema.
    """
    with jjq.open(store, read_only=True) as open_store:
        topic = open_store.topic(name)
    if with_schema and topic.schema is None:
        raise Refused(f"topic {name!r} has no schema, but this job needs columns; choose a topic with a schema")
    return topic


def has_topic(store: str | Path, name: str) -> bool:
    """Return whether both the store and the topic exist."""
    try:
        find_topic(store, name)
    except jjq.StoreNotFound, jjq.TopicNotFound:
        return False
    return True


def column_names(topic: jjq.Topic) -> list[str]:
    """Return the names of a topic's columns. A topic without a schema has none."""
    return [] if topic.schema is None else list(topic.schema.names)


def require_changes_flag(topic: jjq.Topic, has_flag: bool) -> None:
    """Raise Refused for a keyed topic without --changes, in a job that would take its changes for new rows."""
    if topic.key and not has_flag:
        raise Refused(
            f"topic {topic.name!r} is keyed, so its records include old versions and deletes, which have only their key "
            "and _deleted; pass --changes to process each of them as a record"
        )


def require_column(flag: str, column: str | None, columns: Sequence[str]) -> None:
    """Raise Refused if a flag was given and names none of the columns."""
    if column is not None and column not in columns:
        raise Refused(f"{flag}: there is no column {column!r}; the columns are {', '.join(columns)}")
