"""Advises a key for a table whose updates cost too much without one, and a setting for properties without effect."""

import contextlib
import functools
import logging
import math
from collections.abc import Sequence

from jjq.api.topic import Topic
from jjq.base.clock import format_duration
from jjq.base.delta_properties import CHANGE_FEED_PROPERTY, FILES_PROPERTY, LOG_PROPERTY, parse_interval_us
from jjq.config import DAY_US, replaced_topics_us
from jjq.errors import JjqError
from jjq.history.versions import ANY_VERSION
from jjq.plans.segment_reuse import Rewritten
from jjq.plans.target import WriteStore

_RETENTIONS = (FILES_PROPERTY.lower(), LOG_PROPERTY.lower())
_ADVISED_HISTORY_US = 30 * DAY_US  # for a retention property whose value is not an interval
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


def warn_of_unmet_properties(topic: Topic) -> None:
    """Warn that replacing a topic's rows defeats the properties that ask for a change feed or for old versions."""
    config = topic.config
    if config.key:
        return
    table_id = topic.row.table_id
    is_compacted = config.cleanup_policy == "compact"
    kept_us = replaced_topics_us(config) or 0
    for name, text in config.properties:
        if is_compacted and (name.lower(), text.lower()) == (CHANGE_FEED_PROPERTY.lower(), "true"):
            _warn_of_change_feed(table_id, topic.name)
        elif name.lower() in _RETENTIONS and config.any_history_us is None:
            interval_us = parse_interval_us(text)
            wanted_us = _ADVISED_HISTORY_US if interval_us is None else interval_us
            if wanted_us > kept_us:
                _warn_of_retention(table_id, topic.name, name, wanted_us, is_compacted)


@functools.lru_cache(1024)
def _warn_of_change_feed(table_id: str, name: str) -> None:
    _log.warning(
        "table %r has %s, but is compacted and has no key. Its change feed stops at a statement that updates or "
        "deletes rows. To keep it, run %s",
        name,
        CHANGE_FEED_PROPERTY,
        topic_key_statement(name),
    )


@functools.lru_cache(1024)
def _warn_of_retention(table_id: str, name: str, property_name: str, wanted_us: int, is_compacted: bool) -> None:
    period = format_duration(wanted_us)
    if is_compacted:  # there, a history would drop records
        statement = property_statement(
            table_in_sql(name), FILES_PROPERTY, f"interval {math.ceil(wanted_us / DAY_US)} days"
        )
    else:
        statement = property_statement(table_in_sql(name), "history", period)
    _log.warning(
        "table %r has %s, which does not keep the versions before an update or a delete. To keep them for %s, run %s",
        name,
        property_name,
        period,
        statement,
    )
