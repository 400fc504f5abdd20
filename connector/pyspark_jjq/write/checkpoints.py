"""Finds what a micro-batch reads. Spark does not tell a sink, but logs it in the checkpoint before the batch runs."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from jjq import InvalidArgument
from pyspark_jjq.options.parse import local


def source_digest(checkpoint: str | None, query_id: str, batch: int) -> str:
    """A digest of a micro-batch's source offsets, or "" unless the checkpoint is a directory on this machine."""
    if not checkpoint:
        return ""
    try:
        root = Path(local(checkpoint))
        if json.loads((root / "metadata").read_bytes())["id"] != query_id:
            return ""
        _version, _settings, *offsets = (root / "offsets" / str(batch)).read_bytes().splitlines()
    except (OSError, ValueError, KeyError, TypeError, InvalidArgument):
        return ""
    return hashlib.sha256(b"\n".join(offsets)).hexdigest()[:16]


def checkpoint_of(session: Any, query_id: str) -> str | None:
    """The checkpoint of a running query, without Spark Connect. Only Spark's internals have it, so this may fail."""
    from py4j.protocol import Py4JError

    try:
        queries = session._jsparkSession.sharedState().activeStreamingQueries()
        return str(queries.get(session._jvm.java.util.UUID.fromString(query_id)).resolvedCheckpointRoot())
    except (Py4JError, AttributeError):
        return None
