"""Tells a new query how much it skips of topics without a schema, which start at the end as in Kafka's source."""

import contextlib
import logging

from jjq import JjqError
from jjq.base.checks import counted
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.stores import fetch_views, open_store

log = logging.getLogger("jjq.spark")


def warn_of_skipped_records(options: SourceOptions, start: StreamOffsets) -> None:
    """Warn of the existing records, including rows of base snapshots, that a new stream's start skips."""
    skipped_count = 0
    with contextlib.suppress(JjqError):  # the read reports it
        for name, view in fetch_views(options.path, options.selection).items():
            start_positions = start.topics[name].partitions if name in start.topics else {}
            skipped_count += sum(
                max(0, start_positions[p].offset - bounds.start)
                for p, bounds in view.offsets.items()
                if p in start_positions
            )
            if any(bounds.start for bounds in view.offsets.values()):
                snapshots = open_store(options.path).topic_by_id(view.id).table_snapshots()
                skipped_count += sum(
                    file.rows for file in snapshots if file.is_base and file.partition in start_positions
                )
    if skipped_count:
        log.warning(
            "this new stream of %s reads only new records, and skips %s; to read all records, set startingOffsets to "
            "earliest and use a new checkpoint and target. Setting it to latest turns off this warning",
            options.selection,
            counted(skipped_count, "existing record"),
        )
