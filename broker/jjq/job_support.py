"""The part of the connector's interface that only `pyspark_jjq.jobs` needs: the file loader and safe messages.

It is separate from `jjq.integration` so that Spark's workers do not import the loader. Its names may also change
between versions.
"""

from jjq.base.terminal import escape_controls
from jjq.base.urls import hide_passwords
from jjq.loading import options
from jjq.loading.csv_reader import CsvReader
from jjq.loading.inference import infer_schema
from jjq.loading.ledger import ConventionLedger
from jjq.loading.names import describe_unknown
from jjq.loading.sources import InputFile, InputSource

__all__ = [
    "ConventionLedger",
    "CsvReader",
    "InputFile",
    "InputSource",
    "describe_unknown",
    "escape_controls",
    "hide_passwords",
    "infer_schema",
    "options",
]

# These were the names up to release 0.13.0.
Input = InputFile
Ledger = ConventionLedger
Source = InputSource
safe = escape_controls
