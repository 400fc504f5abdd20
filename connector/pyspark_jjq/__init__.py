"""The Spark data source `jjq`, which reads and writes topics.

Spark imports every installed `pyspark_*` module when it first looks up any data source, and takes `DefaultSource` from
it. Heavy imports (jjq, pyarrow) are therefore deferred until a topic is read or written.
"""

from pyspark_jjq.decoding import decode
from pyspark_jjq.foreach_batch import write_batches
from pyspark_jjq.registration import register, register_catalog
from pyspark_jjq.source import DefaultSource

__all__ = ["DefaultSource", "decode", "register", "register_catalog", "write_batches"]
