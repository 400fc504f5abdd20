"""The read-only table `NAME$versions`, which has the rows of `Topic.versions`."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, cast

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from jjq import InvalidArgument
from pyspark_jjq.adapter import description
from pyspark_jjq.adapter.messages import CatalogRequest, ReadRequest
from pyspark_jjq.adapter.names import store_of
from pyspark_jjq.adapter.table import CatalogTable

_SUFFIX = "$versions"
_COLUMNS = pa.schema(
    {
        "version": pa.int64(),
        "timestamp": pa.timestamp("us", "UTC"),
        "operation": pa.string(),
        "rows_added": pa.int64(),
        "rows_removed": pa.int64(),
        "writer": pa.string(),
        "readable": pa.bool_(),
    }
)
_MAX_BYTES = 256 << 10  # the number of versions is bounded


class _VersionsReader(DataSourceReader):
    def __init__(self, rows: pa.RecordBatch) -> None:
        self._rows = rows

    def partitions(self) -> list[InputPartition]:
        return [InputPartition(0)]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        yield self._rows


def _table_name(request: CatalogRequest) -> str:
    return str(request.get("name") or request.get("table", {}).get("topic", ""))


def is_versions_request(request: CatalogRequest) -> bool:
    return _table_name(request).lower().endswith(_SUFFIX)


def answer(request: CatalogRequest) -> tuple[Any, DataSourceReader | None]:
    """Answer a request about the table `NAME$versions`. Return the reply and, for a scan, its reader.

    Raises InvalidArgument unless the request belongs to a batch read.
    """
    name = _table_name(request)[: -len(_SUFFIX)]
    match request["operation"]:
        case "load" if not (request.get("privileges") or request.keys() & {"timestamp", "version"}):
            topic_description = description.load({**request, "name": name, "options": {}, "views": False})
            return topic_description and _describe_versions(request, topic_description), None
        case "size":
            return {"bytes": _MAX_BYTES}, None
        case "scan":
            columns = pa.schema(map(_COLUMNS.field, cast("ReadRequest", request).get("columns") or _COLUMNS.names))
            rows = [version.to_dict() for version in store_of(request).topic(name).versions()]
            reply: dict[str, Any] = {
                "schema": from_arrow_schema(columns).jsonValue(),
                "moment": request.get("moment"),
                "filters": "",
            }
            reply["columnar"] = False
            return reply, _VersionsReader(pa.RecordBatch.from_pylist(rows, columns))
    raise InvalidArgument(f"the versions of {name!r} can only be listed by a query; name the table without {_SUFFIX}")


def _describe_versions(request: CatalogRequest, topic_description: dict[str, Any]) -> dict[str, Any]:
    table = CatalogTable.from_json(topic_description["table"])
    table = replace(table, topic=table.topic + _SUFFIX, schema=from_arrow_schema(_COLUMNS), typed=False, latest=False)
    return topic_description | {
        "name": f"{request['catalog']}.`{table.topic}`",
        "table": table.to_json(),
        "columns": table.schema.jsonValue(),
        "metadata": StructType().jsonValue(),
        "properties": [],
        "partitioning": [],
        "counted": False,
        "row_changes": None,
    }
