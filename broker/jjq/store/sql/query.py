"""Binds a query in a DuckDB database of its own, which has a view for each table that the query names."""

import glob
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from jjq.access.by_name import across_replacements
from jjq.access.read_point import ReadPoint
from jjq.api import table_names
from jjq.api.topic import Topic
from jjq.api.views import Views, find_view
from jjq.base.extras import install_advice
from jjq.base.single_columns import is_instance_of, unwrap_column
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import Forbidden, InvalidArgument, InvalidName, TopicDeleted, TopicNotFound
from jjq.model import TopicOffsets
from jjq.plans.provenance import record_read_points
from jjq.store.sql.dataset import TopicDataset
from jjq.store.sql.statement import QueryNames

_SETTINGS: dict[str, Any] = {
    "python_enable_replacements": False,  # names would resolve to this module's variables
    "autoinstall_known_extensions": False,
}
# Kafka's timestamp types.
_CREATE_TIME = 0
_LOG_APPEND_TIME = 1
_KAFKA_COLUMNS = (
    '_key AS "key", "value", _topic AS topic, _partition AS "partition", _offset AS "offset", _timestamp AS "timestamp", '
    "{:d} AS timestampType, _headers AS headers"
)


def _missing_duckdb_error() -> InvalidArgument:
    return InvalidArgument(f"sql needs DuckDB 2 from the `sql` extra; {install_advice('sql')}")


def require_duckdb() -> Any:
    """Imports DuckDB. Raises InvalidArgument if it is missing or too old."""
    try:
        import duckdb  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise _missing_duckdb_error() from error
    major_version = int(duckdb.__version__.partition(".")[0])
    if major_version < 2:
        raise _missing_duckdb_error()
    return duckdb


class QueryBinder:
    """Binds one query to the topics that it names. `topic` and `offsets` are the store's methods."""

    def __init__(
        self,
        topic: Callable[[str], Topic],
        offsets: Callable[..., Mapping[str, TopicOffsets]],
        stored_views: Callable[[], Views],
        on_data_loss: str,
    ) -> None:
        self._open_topic = topic
        self._read_offsets = offsets
        self._on_data_loss = on_data_loss
        self._stored_views = stored_views
        self._duckdb = require_duckdb()
        self._connection = self._duckdb.connect(config=_SETTINGS)
        self._read_points: dict[str, tuple[Topic, ReadPoint]] = {}
        self._views: dict[str, str] = {}  # the topic of each view; DuckDB's names ignore case

    def bind(self, text: str, params: Any) -> Any:
        """Creates a view for each table in the query, and returns the query as a DuckDB relation."""
        if not isinstance(text, str):
            raise InvalidArgument(f"query must be SQL text, not {type(text).__name__}")
        params = _unwrap_params(params)
        try:
            names = QueryNames.of(self._connection, text)
            topic_names = across_replacements(lambda: self._resolve_tables(sorted(names.tables)))
            for path, name in topic_names.items():
                topic, point = self._read_points[name]
                self._add_view(path, topic, point, names.columns)
            record_read_points(self._connection, self._read_points.values())
            return self._connection.sql(text, params=params)
        except self._duckdb.Error as error:
            raise InvalidArgument(str(error)) from error

    def _resolve_tables(self, paths: Sequence[tuple[str, ...]]) -> dict[tuple[str, ...], str]:
        """Returns each table's topic name, and saves a read point for each topic.

        All end offsets are read in one call, so that the query never sees part of a commit.
        """
        topics_by_path = self._find_topics(paths)
        topics = {topic.name: topic for topic in topics_by_path.values()}
        rows = {name: topic.row for name, topic in topics.items()}
        offsets = self._read_offsets(list(topics))
        for name, topic in topics.items():
            if name not in offsets or offsets[name].id != topic.id:
                message = f"topic {name!r} was replaced or renamed while the query started; run it again"
                raise TopicDeleted(message, topic=name, topic_id=topic.id)
            self._read_points[name] = topic, ReadPoint._at(rows[name], offsets[name].partitions)
            topic.refresh()  # its columns now fit every record before the end offsets
        return {path: topic.name for path, topic in topics_by_path.items()}

    def _find_topics(self, paths: Sequence[tuple[str, ...]]) -> dict[tuple[str, ...], Topic]:
        """Returns the topic of each table, leaving out the tables that are files."""
        topics_by_path = {}
        for path in paths:
            topic = self._find_topic(path)
            if topic is not None:
                topics_by_path[path] = topic
        return topics_by_path

    def _find_topic(self, path: Sequence[str]) -> Topic | None:
        """Returns the topic that a dotted table name refers to, or None if the name is a file for DuckDB to read.

        If no topic has the exact name, a name that differs only in case is accepted.
        """
        name = table_names.prefix_of(path[:-1]) + path[-1]
        try:
            topic = self._open_topic(name)
        except TopicNotFound, InvalidName, Forbidden:
            may_be_file = len(path) == 1 and "." in name
            if may_be_file and glob.glob(os.path.expanduser(name), recursive=True):  # best effort
                return None
            other_spelling = table_names.in_other_case(self._read_offsets, name)
            view = find_view(self._stored_views(), name)
            if view is not None and (view == name or other_spelling is None):
                raise InvalidArgument(
                    f"{view!r} is a view in Spark's SQL, which DuckDB cannot run; query its tables, or use Spark"
                ) from None
            if other_spelling is None:
                raise
            topic = self._open_topic(other_spelling)
        topic.refresh()
        return topic

    def _add_view(self, path: Sequence[str], topic: Topic, point: ReadPoint, mentioned_columns: set[str]) -> None:
        """Creates a DuckDB view of a topic under the dotted name `path`.

        For a topic with a schema, the view includes only the metadata columns that are in `mentioned_columns`.
        """
        if len(path) > 1 and path[0].lower() in ("memory", "system", "temp"):
            raise InvalidArgument(f"DuckDB reserves the prefix {path[0]!r}; write the name as {quote_name(topic.name)}")
        schema_path = path[:-1] or ["main"]
        view = quote_name("memory", *schema_path, path[-1])
        owner = self._views.get(view.lower())
        if owner == topic.name:
            return
        if owner is not None:
            raise InvalidArgument(
                f'DuckDB cannot tell the topics {owner!r} and {topic.name!r} apart; write one as topics."{topic.name}"'
            )
        self._views[view.lower()] = topic.name
        latest_by_key = bool(topic.key) and not table_names.is_changes(path[:-1])
        rows = TopicDataset(topic, point, current=latest_by_key, on_data_loss=self._on_data_loss)
        if topic.schema is None:
            timestamp_type = _CREATE_TIME if topic.config.timestamps == "producer" else _LOG_APPEND_TIME
            columns = _KAFKA_COLUMNS.format(timestamp_type)
        else:
            hidden_columns = METADATA_TYPES.keys() - mentioned_columns
            columns = ", ".join(quote_name(name) for name in rows.names if name not in hidden_columns)
        source = f"scan {len(self._views)}"
        rows.register(self._connection, source)
        for depth in range(1, len(path)):
            self._connection.execute(f"CREATE SCHEMA IF NOT EXISTS {quote_name('memory', *path[:depth])}")
        self._connection.execute(f"CREATE VIEW {view} AS SELECT {columns} FROM {quote_name(source)}")  # noqa: S608 - quoted names


def quote_name(*path: str) -> str:
    """Returns a dotted SQL name with each part in double quotes."""
    return ".".join('"' + name.replace('"', '""') + '"' for name in path)


def _unwrap_params(params: Any) -> Any:
    """Replaces frames and series with their values. DuckDB would take the column names of a pandas frame."""
    params = unwrap_column(params, "params must be a list for the placeholders ?, or a dict for $name")
    if isinstance(params, dict):
        return {name: _unwrap_parameter(value) for name, value in params.items()}
    if isinstance(params, list | tuple):
        return [_unwrap_parameter(value) for value in params]
    return params


def _unwrap_parameter(value: Any) -> Any:
    if is_instance_of(value, "numpy", "ndarray"):  # DuckDB takes these itself, also as nested lists
        return value
    return unwrap_column(value, "a parameter must be a value or a list")
