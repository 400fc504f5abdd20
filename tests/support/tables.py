"""Helpers for tests of snapshots and bases."""

import contextlib
from unittest import mock

import pyarrow as pa
import pytest

from jjq.engine.maintenance import snapshots
from jjq.engine.tables import merging
from jjq.storage import snapshot_writer


@contextlib.contextmanager
def small_snapshots():
    """Maintenance builds snapshots of tiny tables, in several batches, and reads take them in several chunks."""
    with (
        mock.patch.object(snapshots, "MIN_TAIL_ROWS", 2),
        mock.patch.object(snapshot_writer, "BATCH_ROWS", 4),
        mock.patch.multiple(merging, _CHUNK_BYTES=1, _CHUNK_TAILS=1),
    ):
        yield


@pytest.fixture
def eager_snapshots():
    with small_snapshots():
        yield


def scanned(topic, metadata):
    """The table of a keyed topic as dictionaries, worked out from its whole log."""
    winners, sequence = {}, topic.config.sequence_by
    for row in topic.read(metadata=metadata).read_all().to_pylist():
        known = winners.get(row["_key"])
        if known is None or sequence is None or row[sequence] >= known[sequence]:
            winners[row["_key"]] = row
    rows = [row for row in winners.values() if not row.pop("_deleted")]
    return sorted(rows, key=lambda row: (row["_partition"], row["_offset"]))


def snapshot_paths(store):
    """The snapshot files in a directory store, whether or not the catalog has them."""

    def is_snapshot(path):
        with contextlib.suppress(pa.ArrowException), pa.ipc.open_file(path) as file:
            return "_offset" in file.schema.names
        return True

    return sorted(filter(is_snapshot, store.path.glob("topics/*/*/*.arrow")))
