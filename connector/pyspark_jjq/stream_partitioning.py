"""Passes the `partitionBy` of a stream to its sink. Spark drops it, unless `toTable` creates the table.

PySpark's stream writer is wrapped so that it remembers its format and columns, and adds them as an option at its start.
"""

import functools
import inspect
import json
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

lazy from pyspark.sql.connect.streaming.readwriter import DataStreamWriter as ConnectWriter
lazy from pyspark.sql.streaming.readwriter import DataStreamWriter

from jjq.base.imports import hide_lazy_imports

__dir__ = hide_lazy_imports(globals())

# A private write option: a JSON list, which is empty without partitionBy. The parser of options ignores this prefix.
STREAM_COLUMNS_OPTION = "kafka.jjq.partitionby"

_FORMAT_NAMES = ("jjq", "jjq_python", "jjq.defaultsource")
_STATE_ATTRIBUTE = "_jjq_state"
_install_lock = threading.Lock()

type _Method = Callable[..., Any]


@dataclass
class _WriterState:
    format: str | None = None
    columns: Sequence[str] = ()


def wrap_stream_writer(*, is_connect: bool) -> None:
    """Wrap the stream writer of classic Spark or of Spark Connect, unless this process has already done so."""
    writer_class = _writer_class(is_connect)
    with _install_lock:
        if hasattr(writer_class, _STATE_ATTRIBUTE):
            return
        # A writer that already exists has no state, because its partitionBy may have gone unnoticed.
        setattr(writer_class, _STATE_ATTRIBUTE, None)
        writer_class.format = _wrap_format(writer_class.format)
        writer_class.partitionBy = _wrap_partition_by(writer_class.partitionBy)
        writer_class.start = _wrap_start(writer_class.start, "_session" if is_connect else "_spark")
        writer_class.toTable = _wrap_to_table(writer_class.toTable)
        writer_class.__init__ = _wrap_constructor(writer_class.__init__)


def _writer_class(is_connect: bool) -> Any:
    if is_connect:
        return ConnectWriter
    return DataStreamWriter


def _state_of(writer: Any) -> _WriterState | None:
    state: _WriterState | None = getattr(writer, _STATE_ATTRIBUTE)
    return state


def _wrap_constructor(method: _Method) -> _Method:
    @functools.wraps(method)
    def initialize(self: Any, *arguments: Any, **keywords: Any) -> None:
        setattr(self, _STATE_ATTRIBUTE, _WriterState())
        method(self, *arguments, **keywords)

    return initialize


def _wrap_format(method: _Method) -> _Method:
    @functools.wraps(method)
    def set_format(self: Any, source: str) -> Any:
        writer = method(self, source)
        if state := _state_of(self):
            state.format = source
        return writer

    return set_format


def _wrap_partition_by(method: _Method) -> _Method:
    @functools.wraps(method)
    def partition_by(self: Any, *columns: Any) -> Any:
        writer = method(self, *columns)
        is_one_list = len(columns) == 1 and isinstance(columns[0], list | tuple)
        if state := _state_of(self):
            state.columns = tuple(columns[0]) if is_one_list else columns
        return writer

    return partition_by


def _wrap_start(method: _Method, session_attribute: str) -> _Method:
    signature = inspect.signature(method)

    @functools.wraps(method)
    def start(self: Any, *arguments: Any, **keywords: Any) -> Any:
        if state := _state_of(self):
            start_arguments = signature.bind(self, *arguments, **keywords).arguments | keywords
            format_name = start_arguments.get("format") or state.format
            if format_name is None and hasattr(self, session_attribute):
                format_name = getattr(self, session_attribute).conf.get("spark.sql.sources.default", None)
            if str(format_name).lower() in _FORMAT_NAMES:
                if start_arguments.get("partitionBy") is not None:
                    self.partitionBy(start_arguments["partitionBy"])
                self.option(STREAM_COLUMNS_OPTION, json.dumps(list(map(str, state.columns))))
        return method(self, *arguments, **keywords)

    return start


def _wrap_to_table(method: _Method) -> _Method:
    signature = inspect.signature(method)

    @functools.wraps(method)
    def to_table(self: Any, *arguments: Any, **keywords: Any) -> Any:
        if state := _state_of(self):
            columns = signature.bind(self, *arguments, **keywords).arguments.get("partitionBy")
            if columns is not None:
                self.partitionBy(columns)
            if state.columns:  # other catalogs ignore the option
                self.option(STREAM_COLUMNS_OPTION, json.dumps(list(map(str, state.columns))))
        return method(self, *arguments, **keywords)

    return to_table
