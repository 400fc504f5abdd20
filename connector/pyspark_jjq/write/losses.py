"""What a table loses when Spark rewrites it from its own rows, which carry only the columns of their records."""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator

import pyarrow as pa

from jjq import Forbidden, InvalidArgument, Topic
from jjq.integration import ALL_ROWS, Predicate, digests_in, paths
from jjq.integration import compute as pc
from pyspark_jjq.write.destination import Destination

log = logging.getLogger("jjq.spark")

_INSTEAD = "DELETE, UPDATE and MERGE in the SQL catalog keep them, as do store.delete_rows and store.restore_topic"


def check_keeps_keys(old: Topic, target: Destination) -> None:
    if old.config.cleanup_policy == "compact" and not old.key and not _writes_keys(target):
        how = "select the column key" if target.wanted is None else "name their column with the option keyColumn"
        raise InvalidArgument(
            f"topic {old.name!r} is compacted by its record keys, which this overwrite would drop; {how}, or correct "
            "the topic by writing new records"
        )


def check_keeps_objects(old: Topic, target: Destination, where: Predicate | None) -> None:
    if _writes_headers(target) or not old.describe().get("has_objects"):
        return
    try:
        has_objects = any(any(digests_in(headers)) for headers in _headers(old, where))
    except Forbidden:  # then the rows cannot be the topic's own
        return
    if has_objects:
        raise InvalidArgument(
            f"rows of topic {old.name!r} have large objects, which this overwrite would detach. {_INSTEAD}. To drop "
            "the objects, write to a new table, or delete the rows first if the new ones come from elsewhere",
            topic=old.name,
        )


def warn_of_lost_metadata(old: Topic, target: Destination, where: Predicate | None) -> None:
    if old.key and not target.key:
        log.warning(
            "table %r loses its key; to keep it, add TBLPROPERTIES (key '%s') to the statement",
            old.name,
            ",".join(old.key),
        )
    if old.key and old.describe().get("has_objects"):  # `check_keeps_objects` sees only the current rows
        log.warning(
            "if this overwrite reads earlier rows of table %r, as with TIMESTAMP AS OF, they return without their large "
            "objects; store.restore_topic keeps them",
            old.name,
        )
    keeps_times = old.config.timestamps == "producer" and target.time_column is not None
    lost = {
        "timestamps": not keeps_times and (old.config.timestamps == "producer" or not old.key),
        "record keys": not (old.key or _writes_keys(target)) and _has_record_keys(old, where),
        "headers": not _writes_headers(target) and any(len(pc.list_flatten(each)) for each in _headers(old, where)),
    }
    if names := [name for name, is_lost in lost.items() if is_lost]:
        log.warning(
            "table %r is rewritten from itself, so its rows lose their %s. To remove rows and leave the others as they "
            "are, use DELETE or store.delete_rows",
            old.name,
            ", ".join(names),
        )


@functools.cache
def warn_of_unknown_read(path: str, topic: str) -> None:
    log.warning(
        'if the rows that overwrite topic %r were read from it, format("jjq") cannot tell when, so the overwrite '
        "undoes any change since then, and drops headers, record keys and times. To correct a topic, read and write "
        "it through the SQL catalog (pyspark_jjq.register_catalog)",
        topic,
    )


def _writes_keys(target: Destination) -> bool:
    return "key" in target.schema.names if target.wanted is None else bool(target.key or target.options.key_column)


def _writes_headers(target: Destination) -> bool:
    return target.wanted is None and "headers" in target.schema.names


def _has_record_keys(topic: Topic, where: Predicate | None) -> bool:
    return any(keys.null_count < len(keys) for keys in _metadata(topic, "_key", where or ALL_ROWS))


def _headers(topic: Topic, where: Predicate | None) -> Iterator[pa.Array]:
    return _metadata(topic, "_headers", where or ALL_ROWS)


def _metadata(topic: Topic, name: str, where: Predicate) -> Iterator[pa.Array]:
    """A metadata column of the rows that are replaced."""
    columns = sorted({path[0] for path in paths(where)})
    is_table = bool(topic.key) or topic.config.cleanup_policy == "compact"
    with topic.read(columns=columns, metadata=[name], on_data_loss="skip", latest_by_key=is_table) as rows:
        yield from (batch[name].filter(where.mask(batch)) for batch in rows)
