"""Differences between Spark versions. Features are detected where possible, because vendors backport them."""

import importlib.util
import inspect
from typing import TYPE_CHECKING, Any  # noqa: TID251 - type checkers see only the newest Spark

import pyarrow as pa
import pyspark
from pyspark.sql import datasource
from pyspark.sql.pandas.types import to_arrow_type
from pyspark.sql.types import DataType

from jjq import InvalidArgument

__all__ = ["DataSourceStreamArrowWriter"]

SPARK = tuple(int(number) for number in pyspark.__version__.split(".")[:2])
FILTER_PUSHDOWN = hasattr(datasource, "Filter")  # 4.1
ADMISSION_CONTROL = importlib.util.find_spec("pyspark.sql.streaming.datasource") is not None  # 4.2

_UTC: dict[str, Any] = {"timezone": "UTC"} if "timezone" in inspect.signature(to_arrow_type).parameters else {}

if TYPE_CHECKING or hasattr(datasource, "DataSourceStreamArrowWriter"):
    from pyspark.sql.datasource import DataSourceStreamArrowWriter
else:

    class DataSourceStreamArrowWriter(datasource.DataSourceStreamWriter, datasource.DataSourceArrowWriter):
        """Spark 4.0 passes Arrow batches to a stream writer that is also a batch Arrow writer."""


def arrow_type(kind: DataType) -> pa.DataType:
    """Return the Arrow type in which Spark exchanges values of this type."""
    return to_arrow_type(kind, **_UTC)


def unsupported_option_error(option: str, version: str) -> InvalidArgument:
    return InvalidArgument(
        f"{option} needs Spark {version} or later, but this is {pyspark.__version__}; call pyspark_jjq.register(spark) "
        "before load(), or upgrade Spark",
        option=option,
    )
