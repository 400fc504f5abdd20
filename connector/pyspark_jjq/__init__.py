"""The Spark data source `jjq`, which reads and writes topics.

Spark imports every installed `pyspark_*` module when it first looks up any data source, and takes `DefaultSource` from
it. The store and pyarrow are therefore imported only when a topic is read or written. PySpark is deferred too, because
the host must first choose the copy that matches its JVM.
"""

import jjq as _jjq  # noqa: F401 - so that freezegun finds it first, and loads pyarrow inside its guard
from pyspark_jjq.registration import register, register_catalog
lazy from pyspark_jjq.decoding import decode
lazy from pyspark_jjq.foreach_batch import write_batches
lazy from pyspark_jjq.lookups.join import lookup
lazy from pyspark_jjq.source import DefaultSource
lazy from pyspark_jjq.tables.table import Table

__all__ = ["DefaultSource", "Table", "decode", "lookup", "register", "register_catalog", "write_batches"]
