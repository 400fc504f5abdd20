"""Warns of a filter that hides deletes from a stream. A delete has only its key, so it fails tests of other columns."""

from __future__ import annotations

import logging
from collections.abc import Iterable

from jjq import Topic
from jjq.integration import DELETED, column_paths
from pyspark_jjq.read.rows import METADATA_TYPES, RowFormat

log = logging.getLogger("jjq.spark")


def hides_deletes(rows: RowFormat, topic: Topic) -> bool:
    """Return whether the filter tests a column that a keyed topic's deletes lack.

    A filter that names `_deleted` has already decided what to do with deletes.
    """
    if rows.where is None or rows.change_feed or not topic.key:
        return False
    filter_names = {path[0].lower() for path in column_paths(rows.where)}
    return DELETED not in filter_names and not filter_names <= {*map(str.lower, topic.key), *METADATA_TYPES}


def warn_of_hidden_deletes(names: Iterable[str]) -> None:
    for name in names:
        log.warning(
            "where can hide the deletes of keyed topic %r, and the updates after which a row no longer matches; to "
            "get those too, use the option readChangeFeed as in docs/guides/change-feed.md",
            name,
        )
