"""Advises a key for a table whose updates cost too much without one, or whose properties need one."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Sequence

from jjq.api.topic import Topic
from jjq.errors import JjqError
from jjq.history.versions import ANY_VERSION
from jjq.plans.segment_reuse import Rewritten
from jjq.plans.target import WriteStore

_CHANGE_FEED = "delta.enablechangedatafeed"
_RETENTIONS = ("delta.deletedfileretentionduration", "delta.logretentionduration")
# A merge is costly if it rewrites this many bytes, and this many rows for each row that it changes.
_COSTLY_BYTES = 8 << 20
_COSTLY_RATIO = 20
# Merges count as repeated if this many of the table's recent versions are merges.
_REPEATED_MERGES = 3
_RECENT_VERSIONS = 50
_log = logging.getLogger("jjq.topic")
_warned_of_merges: set[str] = set()  # table IDs
_warned_of_partitions: set[tuple[str, str]] = set()  # store.ids and topic names


def property_statement(sql_name: str, sql_property: str, text: str) -> str:
    """Return the Spark SQL statement that sets a table's property."""
    escaped_text = text.replace("\\", "\\\\").replace("'", "\\'")
    return f"ALTER TABLE {sql_name} SET TBLPROPERTIES ({sql_property} '{escaped_text}')"


def table_in_sql(topic_name: str) -> str:
    """Return the SQL name of a topic whose catalog is unknown."""
    return f"CATALOG.{topic_name}" if topic_name.isidentifier() else f"CATALOG.`{topic_name}`"


def key_statement(sql_name: str, columns: Sequence[str] = ("COLUMN",)) -> str:
    """Return the Spark SQL statement that adds a key to a table."""
    return property_statement(sql_name, "key", ",".join(columns))


def topic_key_statement(topic_name: str) -> str:
    """Return that statement for a topic whose catalog and key columns are unknown."""
    return key_statement(table_in_sql(topic_name))


def warn_if_merges_need_key(
    store: WriteStore, name: str, changed_rows: int, rewritten: Rewritten, statement: str
) -> None:
    """Warn after a costly merge that follows other merges, once for each process and table."""
    if rewritten.bytes < _COSTLY_BYTES or rewritten.rows < _COSTLY_RATIO * changed_rows:
        return
    with contextlib.suppress(JjqError):  # the merge has succeeded
        topic = store.topic(name)
        if topic.row.table_id in _warned_of_merges:
            return
        operations = [version.operation for version in topic.versions(_RECENT_VERSIONS, up_to=ANY_VERSION)]
        if operations.count("merge") >= _REPEATED_MERGES:
            _warned_of_merges.add(topic.row.table_id)
            _log.warning(
                "table %r has no key, so this MERGE rewrote %s rows to change %s, and each MERGE leaves an old copy "
                "on disk. With a key, it writes only the changed rows. A table that keeps several rows for an ID needs "
                "a further key column, such as their start date. Otherwise run %s",
                name,
                f"{rewritten.rows:,}",
                f"{changed_rows:,}",
                statement,
            )


def warn_if_properties_need_key(topic: Topic) -> None:
    """Warn that replacing a topic's rows defeats the properties that ask for a change feed or for old versions."""
    names = [
        name
        for name, text in topic.config.properties
        if name.lower() in _RETENTIONS or (name.lower(), text.lower()) == (_CHANGE_FEED, "true")
    ]
    if names and not topic.key:
        _warn_of_properties(topic.row.table_id, topic.name, " and ".join(names))


@functools.lru_cache(1024)
def _warn_of_properties(table_id: str, name: str, properties: str) -> None:
    _log.warning(
        "table %r has %s, but no key. Its change feed stops at a statement that updates or deletes rows, and only its "
        "last few versions stay readable. To keep both, run %s",
        name,
        properties,
        topic_key_statement(name),
    )
