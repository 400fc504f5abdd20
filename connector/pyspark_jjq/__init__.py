"""The Spark data source `jjq`, which reads and writes topics.

Spark imports every installed `pyspark_*` module when it first looks up any data source, and takes `DefaultSource` from
it. Heavy imports (jjq, pyarrow) are therefore deferred until a topic is read or written.
"""

from typing import TYPE_CHECKING, Any

from pyspark_jjq.decoding import decode
from pyspark_jjq.foreach_batch import write_batches
from pyspark_jjq.lookups.join import lookup
from pyspark_jjq.registration import register, register_catalog

if TYPE_CHECKING:
    from pyspark_jjq.source import DefaultSource
    from pyspark_jjq.tables.table import Table

__all__ = ["DefaultSource", "Table", "decode", "lookup", "register", "register_catalog", "write_batches"]


def __getattr__(name: str) -> Any:
    """Import PySpark only on demand, because the host must first choose the copy that matches its JVM."""
    if name == "Table":
        from pyspark_jjq.tables import table

        return table.Table
    if name != "DefaultSource":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from pyspark_jjq import source

    return source.DefaultSource


def __dir__() -> list[str]:
    return [*globals(), "DefaultSource", "Table"]
