"""Delta Lake's session setting `autoMerge`, and the advice for an append that relies on it.

Spark refuses an append with new columns before it shows them to the catalog. PySpark's writers are therefore wrapped,
so that they add the advice to Spark's error.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable
from typing import Any

from pyspark_jjq.errors import rewrite_spark_error

AUTO_MERGE = "spark.databricks.delta.schema.autoMerge.enabled"

_NEW_COLUMN_ERRORS = (
    "INSERT_COLUMN_ARITY_MISMATCH.TOO_MANY_DATA_COLUMNS",
    "INCOMPATIBLE_DATA_FOR_TABLE.EXTRA_COLUMNS",
    "INCOMPATIBLE_DATA_FOR_TABLE.EXTRA_STRUCT_FIELDS",
)
_ADVICE = (
    f"An append to a jjq table does not follow {AUTO_MERGE}. To add the new columns, give the writer "
    '.option("mergeSchema", True), which needs Spark 4.3, or first run ALTER TABLE … ADD COLUMNS'
)
_install_lock = threading.Lock()
_wrapped_classes: set[type] = set()


def is_enabled(setting: str | None) -> bool:
    return (setting or "").strip().lower() == "true"


def wrap_batch_writers(*, is_connect: bool) -> None:
    """Wrap the writers of classic Spark or of Spark Connect, unless this process has already done so."""
    writers: Any
    if is_connect:
        from pyspark.sql.connect import readwriter as writers
    else:
        from pyspark.sql import readwriter as writers
    with _install_lock:
        for writer_class, name in ((writers.DataFrameWriter, "saveAsTable"), (writers.DataFrameWriterV2, "append")):
            if writer_class not in _wrapped_classes:
                _wrapped_classes.add(writer_class)
                setattr(writer_class, name, _with_advice(getattr(writer_class, name)))


def _with_advice(method: Callable[..., Any]) -> Callable[..., Any]:
    from pyspark.errors import AnalysisException

    @functools.wraps(method)
    def write(self: Any, *arguments: Any, **keywords: Any) -> Any:
        try:
            return method(self, *arguments, **keywords)
        except AnalysisException as error:
            with contextlib.suppress(Exception):  # the advice must never hide the error
                if error.getCondition() in _NEW_COLUMN_ERRORS and is_enabled(self._spark.conf.get(AUTO_MERGE, None)):
                    rewrite_spark_error(error, lambda text: f"{text}\n{_ADVICE}")
            raise

    return write
