"""Reports why a stream cannot start, when `format("jjq")` runs without the adapter.

If `streamReader` raises an error, PySpark tries to stop the reader that it never got, and shows only the resulting
UnboundLocalError. It does show the errors of a reader's methods, which it calls before it plans a micro-batch.
"""

from typing import NoReturn

from pyspark.sql.datasource import DataSourceStreamReader

from jjq import JjqError
from pyspark_jjq.errors import message_first


class RefusedStream(DataSourceStreamReader):
    """A reader that raises the same error for every request."""

    def __init__(self, error: JjqError) -> None:
        self._error = error

    @message_first()
    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise self._error

    initialOffset = latestOffset = partitions = read = _refuse  # noqa: N815 - Spark's names
