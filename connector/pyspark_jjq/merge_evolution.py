"""Tells the catalog whether a `mergeInto` has asked for schema evolution, which Spark drops before 4.3.

PySpark's merge writer is wrapped so that it tags its statement. Tags belong to a thread, and also reach a Spark Connect
server.
"""

import functools
import threading
from collections.abc import Callable
from typing import Any

lazy from pyspark.sql.connect.merge import MergeIntoWriter as ConnectWriter
lazy from pyspark.sql.merge import MergeIntoWriter

from jjq.base.imports import hide_lazy_imports

__dir__ = hide_lazy_imports(globals())

_WITH_EVOLUTION = "jjq-merge-with-evolution"
_WITHOUT_EVOLUTION = "jjq-merge-without-evolution"
_TAG_ATTRIBUTE = "_jjq_tag"
_install_lock = threading.Lock()

type _Method = Callable[..., Any]


def asks_for_evolution(job_tags: str | None) -> bool | None:
    """Read the tag from the property `spark.job.tags`, in which it has a prefix. Return None if there is none."""
    tags = (job_tags or "").split(",")
    if any(tag.endswith(_WITH_EVOLUTION) for tag in tags):
        return True
    if any(tag.endswith(_WITHOUT_EVOLUTION) for tag in tags):
        return False
    return None


def wrap_merge_writer(*, is_connect: bool) -> None:
    """Wrap the merge writer of classic Spark or of Spark Connect, unless this process has already done so."""
    writer_class = _writer_class(is_connect)
    with _install_lock:
        if hasattr(writer_class, _TAG_ATTRIBUTE):
            return
        setattr(writer_class, _TAG_ATTRIBUTE, _WITHOUT_EVOLUTION)
        writer_class.withSchemaEvolution = _wrap_evolution(writer_class.withSchemaEvolution)
        writer_class.merge = _wrap_merge(writer_class.merge, is_connect)


def _writer_class(is_connect: bool) -> Any:
    if is_connect:
        return ConnectWriter
    return MergeIntoWriter


def _wrap_evolution(method: _Method) -> _Method:
    @functools.wraps(method)
    def with_schema_evolution(self: Any) -> Any:
        setattr(self, _TAG_ATTRIBUTE, _WITH_EVOLUTION)
        return method(self)

    return with_schema_evolution


def _wrap_merge(method: _Method, is_connect: bool) -> _Method:
    @functools.wraps(method)
    def merge(self: Any) -> Any:
        if is_connect:
            add_tag = self._client.add_tag
            remove_tag = self._client.remove_tag
        else:
            add_tag = self._spark.addTag
            remove_tag = self._spark.removeTag
        tag = getattr(self, _TAG_ATTRIBUTE)
        add_tag(tag)
        try:
            return method(self)
        finally:
            remove_tag(tag)

    return merge
