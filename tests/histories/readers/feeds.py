"""Readers that keep a replica of a table from its changes."""

import http.client
import time
from datetime import UTC, datetime
from typing import Any

import numpy as np
import pyarrow as pa

import jjq
from tests.histories.clients import TOPIC, Refused
from tests.histories.history import View
from tests.histories.readers.base import Reader
from tests.histories.rows import KEYED, METADATA, RAW, TYPED
from tests.support import readers as spark

ARROW = "application/vnd.apache.arrow.stream"
COMMIT_METADATA = ["_commit_version", "_commit_timestamp", *METADATA]


class PointFeed(Reader):
    guarantee, view, binds_handle = "Feed from a read point", View.REPLICA, True

    def read(self):
        topic = self.topic()
        start, end = jjq.ReadPoint.from_json(self.position) if self.position else "earliest", jjq.ReadPoint.of(topic)
        changes, self.position = topic.change_feed(start, end, metadata=METADATA).read_all(), end.to_json()
        return self.apply(changes.to_pylist())


class TimeFeed(PointFeed):
    guarantee = "Feed from a time"

    def read(self):
        end = datetime.now(UTC)
        changes, self.position = (
            self.topic().change_feed(self.position or "earliest", end, metadata=METADATA).read_all(),
            end,
        )
        return self.apply(changes.to_pylist())


class VersionFeed(PointFeed):
    """Continues at the version after the last that it saw, which it takes from NumPy, as a user of pandas would."""

    guarantee, number = "Feed from a version", np.int64

    def read(self, end="latest"):
        start = None if self.position is None else self.number(self.position + 1)
        changes = self.topic().change_feed(end=end, starting_version=start, metadata=COMMIT_METADATA).read_all()
        return self.advance(changes.to_pylist())

    def advance(self, changes: list[dict[str, Any]]) -> list[dict[str, Any]]:
        if changes:  # the rows that a revert brings back keep their versions, so the position may predate it
            last_commit = max(change["_commit_timestamp"] for change in changes)
            self.since = time.monotonic() - time.time() + last_commit.timestamp()
            self.position = max(change["_commit_version"] for change in changes)
        return self.apply(changes)


class NightlyFeed(VersionFeed):
    """First reads up to a past time, which may be between two pushes of one version."""

    number = int

    def read(self):
        if self.position is not None:
            try:
                super().read(self.last_read + (datetime.now(UTC) - self.last_read) / 2)
            except jjq.InvalidArgument as error:
                if "version" not in error.details:  # another client may have recorded a version around that time
                    raise
        rows, self.last_read = super().read(), datetime.now(UTC)
        return rows


class WholeFeed(VersionFeed):
    since = 0.0

    def read(self):
        self.replica = []
        return self.apply(self.topic().change_feed(starting_version=0, metadata=METADATA).read_all().to_pylist())


class SparkBatchFeed(VersionFeed):
    shapes = (KEYED, TYPED)

    def read(self):
        start = {"startingOffsets": "earliest"} if self.position is None else {"startingVersion": self.position + 1}
        options = self.spark_columns | {"metadata": ",".join(COMMIT_METADATA)}
        reader = spark.batch(self.store, readChangeFeed=True, **start, **options)
        return self.advance(spark.rows(reader, reader.partitions()))


class HttpFeed(Reader):
    guarantee, view = "Feed from an HTTP cursor", View.REPLICA

    def read(self):
        query = {"change_feed": "true", "start": self.position or "earliest", "metadata": ",".join(METADATA)}
        try:
            with self.http_response("records", query, headers={"Accept": ARROW}) as response:
                changes = pa.ipc.open_stream(response.read()).read_all()
                self.position = response.headers["jjq-next"]
        except http.client.IncompleteRead as error:
            # A response that has started cannot carry its error. A repeat gets it, or finds that the broker is down.
            self.http_response("records", query, headers={"Accept": ARROW}).close()
            raise Refused("data_loss", repr(error)) from None
        return self.apply(changes.to_pylist())


class DeltaExport(Reader):
    guarantee, view = "Delta export", View.REPLICA
    is_ordered = False

    def read(self):
        import deltalake  # slow, and few histories need it

        self.position = str(self.site.folder / f"{self.name}-{self.run}")
        self.store.export_delta(
            TOPIC, self.position, partition_by="day" if self.run % 2 and self.site.shape != RAW else None
        )
        return pa.table(deltalake.DeltaTable(self.position).scan()).to_pylist()
