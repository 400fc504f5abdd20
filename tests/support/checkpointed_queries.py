"""A streaming query without a JVM: it calls the source and the sink in Spark's order, and keeps a checkpoint like Spark's."""

import json
import math
import threading
import time
import uuid
from pathlib import Path

from pyspark_jjq.adapter.stream import AdapterStream
from pyspark_jjq.read.legacy_stream import LegacyStreamReader
from tests.support.readers import source
from tests.support.writers import run_task, sink

STEPS = ("log_offsets", "run_tasks", "commit_rows", "log_commit")
_TASK_CONTEXT = threading.Lock()  # `run_task` replaces it for the whole process


class Query:
    """One run of a query that copies the union of `sources`, which are read options. Drop the object to kill the run."""

    def __init__(self, store, checkpoint: Path, sources, *, is_legacy=False, knows_id=True, task=0, **sink_options):
        self.checkpoint = checkpoint
        self._task = task
        self._transform = lambda batch: batch
        self._sink = sink(store, **{"topic": "out", "checkpointLocation": checkpoint} | sink_options)
        reader_class = LegacyStreamReader if is_legacy else AdapterStream
        self._readers = []
        for options in sources:
            data_source = source(store, **{"latestByKey": False} | options)
            self._schema = data_source.schema()
            self._readers.append(reader_class(*data_source.stream_arguments(self._schema)))
        if not (checkpoint / "metadata").exists():
            (checkpoint / "offsets").mkdir(parents=True, exist_ok=True)
            (checkpoint / "commits").mkdir(exist_ok=True)
            self._save("metadata", json.dumps({"id": str(uuid.uuid4())}))
        self.id = json.loads((checkpoint / "metadata").read_text())["id"]
        if knows_id and not is_legacy:  # as with the adapter
            for reader in self._readers:
                reader.query_id = self.id
        self.batch = len(list((checkpoint / "commits").iterdir()))

    def transform(self, function, schema):
        """Make the query apply a function to each batch of rows, whose result has this Spark schema."""
        self._transform = function
        self._schema = schema

    def log_offsets(self):
        """Choose the micro-batch's ends, unless a former run has. Returns False if there is nothing to read."""
        if (self.checkpoint / f"offsets/{self.batch}").exists():
            return True
        if isinstance(self._readers[0], LegacyStreamReader):
            ends = [reader.latestOffset() for reader in self._readers]
        else:
            starts = zip(self._readers, self._starts(), strict=True)
            ends = [reader.next_end(start, limited=True) for reader, start in starts]
        if self.batch and ends == self._starts():
            return False
        settings = json.dumps({"batchTimestampMs": math.ceil(time.time() * 1000)}, separators=(",", ":"))
        self._save(f"offsets/{self.batch}", "\n".join(["v1", settings, *map(json.dumps, ends)]))
        if self.batch:
            for reader, start in zip(self._readers, self._starts(), strict=True):
                reader.commit(start)
        return True

    def run_tasks(self):
        self.rows = []
        for reader, start, end in zip(self._readers, self._starts(), self._logged(self.batch), strict=True):
            for task in reader.partitions(start, end):
                self.rows.extend(map(self._transform, reader.read(task)))
        properties = {"sql.streaming.queryId": self.id, "streaming.sql.batchId": str(self.batch)}
        writer = self._sink.streamWriter(self._schema, False)
        with _TASK_CONTEXT:
            self._messages = [run_task(writer, self.rows, self._task, properties)]

    def commit_rows(self):
        self._sink.streamWriter(self._schema, False).commit(self._messages, self.batch)

    def log_commit(self):
        self._save(f"commits/{self.batch}", "v1")
        self.batch += 1

    def report_finished(self):
        """Report the last micro-batch, as the adapter does for foreachBatch before the next trigger."""
        source_offsets = [json.dumps(start) for start in self._starts()]
        for reader in self._readers:
            reader.report_finished(self.id, str(self.checkpoint), source_offsets)

    def run_steps(self, count=None):
        """Run the first steps of a micro-batch, or all of them. Returns False if there is nothing to read."""
        return all(getattr(self, step)() is not False for step in STEPS[:count])

    def finish(self):
        while self.run_steps():
            pass
        return self

    def _starts(self):
        if self.batch:
            return self._logged(self.batch - 1)
        return [json.loads(json.dumps(reader.initialOffset())) for reader in self._readers]

    def _logged(self, batch):
        lines = (self.checkpoint / f"offsets/{batch}").read_text().splitlines()
        return [json.loads(line) for line in lines[2:]]

    def _save(self, name, text):
        temporary = self.checkpoint / "temporary"
        temporary.write_text(text)
        temporary.replace(self.checkpoint / name)
