"""Finds what a micro-batch reads. Spark does not tell a sink, but logs it in the checkpoint before the batch runs."""

from __future__ import annotations

import contextlib
import hashlib
import json
from pathlib import Path
from typing import Any

from pyspark import TaskContext

from jjq import InvalidArgument
from pyspark_jjq.options.parse import local


def digest(log_entry: bytes) -> str:
    """A digest of the source offsets in an entry of the offset log, after its version and settings. "" means unknown."""
    offsets = log_entry.splitlines()[2:]
    return hashlib.sha256(b"\n".join(offsets)).hexdigest()[:16] if offsets else ""


def source_digest(checkpoint: str | None, query_id: str, batch: int) -> str:
    """The `digest` of a micro-batch, if the checkpoint is a directory on this machine."""
    if not checkpoint:
        return ""
    try:
        root = Path(local(checkpoint))
        if json.loads((root / "metadata").read_bytes())["id"] != query_id:
            return ""
        return digest((root / "offsets" / str(batch)).read_bytes())
    except (OSError, ValueError, KeyError, TypeError, InvalidArgument):
        return ""


def default_checkpoint(task: TaskContext) -> str:
    """Where the session's setting puts a task's checkpoint. The job's description begins with the query's name."""
    root = task.getLocalProperty("spark.sql.streaming.checkpointLocation")
    name = (task.getLocalProperty("spark.job.description") or "").partition("\n")[0]
    return f"{root}/{name}" if root and name else ""


def digest_in_session(session: Any, query_id: str, batch: int) -> str:
    """The `digest` of a running query's micro-batch, on any file system. It needs Spark's internals, so it may fail."""
    from py4j.protocol import Py4JError

    try:
        jvm, queries = session._jvm, session._jsparkSession.sharedState().activeStreamingQueries()
        root = str(queries.get(jvm.java.util.UUID.fromString(query_id)).resolvedCheckpointRoot())
        if found := source_digest(root, query_id, batch):
            return found
        file = jvm.org.apache.hadoop.fs.Path(root, f"offsets/{batch}")
        files = file.getFileSystem(session._jsparkSession.sessionState().newHadoopConf())
        with contextlib.closing(files.open(file)) as stream:
            return digest(bytes(stream.readAllBytes()))
    except (Py4JError, AttributeError, TypeError):
        return ""
