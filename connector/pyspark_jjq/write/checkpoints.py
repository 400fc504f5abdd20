"""Finds what a micro-batch reads. Spark does not tell a sink, but logs it in the checkpoint before the batch runs."""

import contextlib
import hashlib
import json
import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from pyspark import TaskContext
lazy from py4j.protocol import Py4JError

from jjq import InvalidArgument
from jjq.base import filesystem
from jjq.base.imports import hide_lazy_imports
from pyspark_jjq.options.parse import to_local_path

__dir__ = hide_lazy_imports(globals())

_BATCH_TIME = re.compile(rb'"batchTimestampMs":(\d+)')
_REMOTE_SCHEME = re.compile(r"(?!file:)[A-Za-z][A-Za-z0-9+.-]*:")


class LoggedBatch(NamedTuple):
    """What the checkpoint says about a micro-batch. Empty fields are unknown."""

    digest: str = ""  # of the source offsets
    offsets: Sequence[str] = ()  # the end of each source
    location: str = ""  # a digest of the checkpoint's location
    has_state: bool = False
    planned_at: int = 0  # in microseconds, by the driver's clock

    @classmethod
    def parse(cls, log_entry: bytes, checkpoint: str, *, has_state: bool = False) -> LoggedBatch:
        """Parse an entry of the offset log: a version, the query's settings, and a line for each source."""
        lines = log_entry.splitlines()[2:]
        if not lines:
            return cls()
        offsets = [line.decode(errors="replace") for line in lines]
        if log_entry.startswith(b"v2"):  # each line begins with the source's ID
            offsets = [line.partition(":")[2] for line in offsets]
        return cls(_digest(b"\n".join(lines)), offsets, location_digest(checkpoint), has_state, _planned_at(log_entry))

    def to_option(self) -> str:
        return json.dumps(self)

    @classmethod
    def from_option(cls, text: str | None) -> LoggedBatch:
        if not text:
            return cls()
        return cls(*json.loads(text))


def _planned_at(log_entry: bytes) -> int:
    match = _BATCH_TIME.search(log_entry)
    return 0 if match is None else 1000 * int(match[1])


def _digest(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()[:16]


def location_digest(checkpoint: str) -> str:
    """Return a digest that tells a checkpoint from its copies, even from one with the same path on another machine."""
    if not _REMOTE_SCHEME.match(checkpoint):
        with contextlib.suppress(InvalidArgument):
            checkpoint = f"{socket.gethostname()} {os.path.realpath(to_local_path(checkpoint))}"
    return _digest(os.fsencode(checkpoint))


def read_local(checkpoint: str | None, query_id: str, batch: int) -> LoggedBatch | None:
    """Read a micro-batch's entry in the offset log. Return None unless this process can read the query's checkpoint.

    The path may be another machine's, so an error is no failure: the callers treat the entry as unknown, never as absent.
    """
    if not checkpoint:
        return None
    try:
        root = Path(to_local_path(checkpoint))
        if json.loads((root / "metadata").read_bytes())["id"] != query_id:
            return None
        log_entry = (root / "offsets" / str(batch)).read_bytes()
        return LoggedBatch.parse(log_entry, checkpoint, has_state=filesystem.exists(root / "state"))
    except OSError, ValueError, KeyError, TypeError, InvalidArgument:
        return None


def default_checkpoint(task: TaskContext) -> str:
    """Where the session's setting puts a task's checkpoint. The job's description begins with the query's name."""
    root = task.getLocalProperty("spark.sql.streaming.checkpointLocation")
    name = (task.getLocalProperty("spark.job.description") or "").partition("\n")[0]
    return f"{root}/{name}" if root and name else ""


def read_in_session(session: Any, query_id: str, batch: int) -> LoggedBatch:
    """Read the offset log's entry for a running query's micro-batch, on any file system.

    This relies on Spark's internals, and returns an empty LoggedBatch if they fail.
    """
    try:
        jvm = session._jvm
        queries = session._jsparkSession.sharedState().activeStreamingQueries()
        root = str(queries.get(jvm.java.util.UUID.fromString(query_id)).resolvedCheckpointRoot())
        if logged_batch := read_local(root, query_id, batch):
            return logged_batch
        file = jvm.org.apache.hadoop.fs.Path(root, f"offsets/{batch}")
        file_system = file.getFileSystem(session._jsparkSession.sessionState().newHadoopConf())
        with contextlib.closing(file_system.open(file)) as stream:
            return LoggedBatch.parse(bytes(stream.readAllBytes()), root)
    except Py4JError, AttributeError, TypeError:
        return LoggedBatch()
