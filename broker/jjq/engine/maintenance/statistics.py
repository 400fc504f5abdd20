"""Copies the min/max statistics of sealed files into the catalog, so that planning need not open the files."""

import functools
import itertools
import threading
import time
from collections import Counter
from typing import Any

from jjq.base.background import map_concurrently
from jjq.catalog.rows import Driver
from jjq.errors import DamagedSegment, TopicDeleted
from jjq.model import Segment
from jjq.storage.context import Context
from jjq.storage.file_statistics import FEW_FILES, FOOTERS_AT_ONCE, catalog_rows

_FILES_PER_TRANSACTION = 256
_BACKGROUND_S = 60  # a background run then leaves the older files to the next one


def copy_statistics(context: Context, stop: threading.Event | None) -> None:
    """Copies sealed files' min/max statistics to the catalog, for topics in which more than a few files lack them.

    The newest files come first. A background run passes `stop`, and ends after `_BACKGROUND_S`.
    """
    driver = context.catalog.driver
    deadline = time.monotonic() + _BACKGROUND_S
    missing_files = driver.rows("segments_without_statistics")
    counts_by_topic = Counter(row[0] for row in missing_files)
    due_files = [row for row in missing_files if counts_by_topic[row[0]] > FEW_FILES]

    def read_statistics(row: tuple[Any, ...]) -> list[dict[str, Any]]:
        topic_id, name, partition, *segment = row
        try:
            return list(catalog_rows(context.reader(topic_id, name).source.open_sealed(partition, Segment(*segment))))
        except FileNotFoundError, DamagedSegment, TopicDeleted:  # readers and `verify` report damage
            return []

    for files in itertools.batched(due_files, _FILES_PER_TRANSACTION, strict=False):
        if stop is not None and (stop.is_set() or time.monotonic() > deadline):
            return
        in_bucket = any(key for *_, key in files)
        rows_by_file = (
            map_concurrently(read_statistics, files, FOOTERS_AT_ONCE) if in_bucket else map(read_statistics, files)
        )
        if rows := [*file_rows for file_rows in rows_by_file]:
            driver.retry(functools.partial(_insert, driver, rows))


def _insert(driver: Driver, rows: list[dict[str, Any]]) -> None:
    with driver.scoped("file statistics").write(durable=False) as tx:
        tx.run_many("add_file_statistics", rows)
