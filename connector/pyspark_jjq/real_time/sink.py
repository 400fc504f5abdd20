"""The sink of a real-time task. It appends rows at once, so a repeated task writes them again."""

from __future__ import annotations

import pyarrow as pa
from pyspark.sql.types import StructType

from jjq import TopicDeleted
from jjq.integration import AppendingStage
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.stores import DriverPath, open_store, with_retries
from pyspark_jjq.write.destination import Staging, destination
from pyspark_jjq.write.writer import warn_of_null_rows


class Sink:
    """Created on the driver, and pickled for the children."""

    def __init__(self, options: SinkOptions, schema: StructType) -> None:
        self._options, self._schema = options, schema
        self._driver_path = DriverPath.of(options.path)
        self._task = -1  # chooses the partition of rows without a key, and advances with each append

    def begin(self, index: int) -> None:
        if self._driver_path is not None:
            self._driver_path.check_visible(self._options.path)
        self._task = max(self._task, index)
        with_retries(self._find_target)

    def _find_target(self) -> None:
        self._target = destination(self._options, self._schema, streaming=True)
        store = open_store(self._options.path)
        self._staging = Staging(store, AppendingStage(store))

    def write(self, stream: bytes) -> None:
        """Return once the store has acknowledged the batch in an Arrow IPC stream."""
        batch = pa.ipc.open_stream(stream).read_next_batch()
        with_retries(lambda: self._append(batch))
        self._task += 1
        if self._target.has_null_rows(batch):
            warn_of_null_rows(self._options.path, self._options.topic)

    def _append(self, batch: pa.RecordBatch) -> None:
        try:
            self._target.write(self._staging, batch, self._task)
        except TopicDeleted:  # like micro-batches, continue in the topic that has replaced it
            self._find_target()
            self._target.write(self._staging, batch, self._task)
