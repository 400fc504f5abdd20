"""Warns when a load puts too many rows into one partition of a keyed table."""

import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence

from jjq.access.topic_state import TopicState
from jjq.config import MAX_PARTITIONS
from jjq.errors import JjqError
from jjq.model import StagedFile, visible_name

_PARTITION_KEYS = 10_000_000
_log = logging.getLogger("jjq.topic")
_warned_names: set[str] = set()


def warn_of_large_partitions(files: Sequence[StagedFile], topic_by_id: Callable[[str], TopicState]) -> None:
    """Warn if a load's committed files have too many rows for one partition, once for each process and table."""
    row_counts = Counter[tuple[str, int]]()
    for file in files:
        row_counts[file.topic_id, file.partition] += file.rows
    for (topic_id, _), count in row_counts.most_common():
        if count <= _PARTITION_KEYS:
            return
        with contextlib.suppress(JjqError):  # the commit has succeeded
            topic = topic_by_id(topic_id)
            name = visible_name(topic.name)
            if topic.key and name not in _warned_names:
                _warned_names.add(name)
                _log.warning(
                    "this write put %s rows into one partition of the keyed table %r. Until a partition has its "
                    "snapshot, one task reads all of it. To use more tasks, load the rows into a new table with a "
                    "higher value for partitions, as in TBLPROPERTIES (key '%s', partitions '%d')",
                    f"{count:,}",
                    name,
                    ",".join(topic.key),
                    min(MAX_PARTITIONS, topic.partitions * math.ceil(2 * count / _PARTITION_KEYS)),
                )
