"""The options of a catalog, and those that a query may add to a read or write of one of its tables."""

import json
from collections.abc import Collection, Mapping

from jjq import InvalidArgument
from pyspark_jjq import versions
from pyspark_jjq.options.parse import BROKER_OPTIONS, COLUMN_OPTIONS, parse_sink, parse_source
from pyspark_jjq.options.selection import OPTIONS as SELECTION_OPTIONS
from pyspark_jjq.options.values import suggest_name

CONNECTION_OPTIONS = ("path", "url", "data", *(option.name for option in BROKER_OPTIONS))
CLAUSE_OPTION = (
    "$changes"  # an option with the JSON of those that a CHANGES clause stands for, which suit every Spark version
)

# The options that a table decides, and what to use instead.
_FIXED_OPTIONS = {
    **dict.fromkeys(CONNECTION_OPTIONS, "set it in register_catalog"),
    **dict.fromkeys((*SELECTION_OPTIONS, "createTopic"), "the table's name selects the topic"),
}
_FIXED_READ_OPTIONS = {
    **_FIXED_OPTIONS,
    **dict.fromkeys(COLUMN_OPTIONS, "select the columns, such as _offset and _headers"),
    "liveRead": "every query and micro-batch reads the current rows",
    "pushDownPredicate": "filters are always pushed down",
}
_FIXED_BATCH_OPTIONS = {
    **_FIXED_READ_OPTIONS,
    "latestByKey": "a keyed topic's table already has the latest rows",
    "includeDeletes": "deletes are in the table changes.NAME",
}
# `CatalogTable.check_feed` refuses readChangeFeed on a reference that was loaded without it.
_SAME_ROWS = frozenset({"minpartitions", "maxrecordsperpartition", "failondataloss", "readchangefeed", CLAUSE_OPTION})
_TIME_TRAVEL = ("timestampasof", "versionasof")  # Spark has already loaded the table in that state


class CatalogOptions:
    """A catalog's options, which name its store and the formats that it accepts."""

    def __init__(self, raw_options: Mapping[str, str]) -> None:
        self._options = {name.lower(): value for name, value in raw_options.items()}
        format_list = self._options.pop("acceptformats", "")
        self.formats = {name.strip().lower() for name in format_list.split(",")} - {""}  # other names for USING jjq
        if not all(name.replace(".", "_").isidentifier() for name in self.formats):
            raise InvalidArgument(
                f"acceptFormats takes names with commas between them, such as 'delta,iceberg', not {format_list!r}"
            )
        for name in self._options.keys() - map(str.lower, CONNECTION_OPTIONS):
            raise InvalidArgument(
                f"a catalog has no option {name!r}; {suggest_name(name, (*CONNECTION_OPTIONS, 'acceptFormats'))}"
            )
        if not self._options.keys() & {"path", "url", "broker"}:
            raise InvalidArgument("the catalog names no store; set path, url or broker")

    def location(self) -> str:
        """Return the argument of `open_store`. Raises InvalidArgument."""
        parse_source(self._source_options("any"))
        return parse_sink(self._sink_options("any")).path

    def for_batch(self, topic: str, raw_options: Mapping[str, str]) -> dict[str, str]:
        """Return the source options of a batch read. Raises InvalidArgument."""
        options = _check_options(raw_options, _FIXED_BATCH_OPTIONS, ignored=_TIME_TRAVEL)
        if versions.SPARK < (4, 3) and (row_options := sorted(options.keys() - _SAME_ROWS)):
            raise InvalidArgument(
                f"{row_options[0]} needs Spark 4.3 in a batch read of a table, because earlier versions apply it to every "
                'reference to the table; filter by columns such as _offset and _timestamp, or use format("jjq")',
                option=row_options[0],
            )
        return _with_clause(options) | self._source_options(topic)

    def for_stream(self, topic: str, raw_options: Mapping[str, str]) -> dict[str, str]:
        """Return the source options of a stream, which by default starts with the rows that the table already has."""
        options = _with_clause(_check_options(raw_options, _FIXED_READ_OPTIONS))
        default_start = {} if "startingversion" in options else {"startingoffsets": "earliest"}
        return default_start | options | self._source_options(topic)

    def for_write(self, topic: str, raw_options: Mapping[str, str]) -> dict[str, str]:
        """Return the sink options of a write. Raises InvalidArgument."""
        options = _check_options(raw_options, _FIXED_OPTIONS)
        if options.pop("asyncprogresstrackingenabled", "false").lower() != "false":  # real-time mode needs it to be off
            raise InvalidArgument("a write to a table needs asyncProgressTrackingEnabled to be false")
        return options | self._sink_options(topic) | {"createtopic": "false"}

    def _source_options(self, topic: str) -> dict[str, str]:
        return {name: value for name, value in self._options.items() if name != "data"} | {"topic": topic}

    def _sink_options(self, topic: str) -> dict[str, str]:
        unused_option = "path" if "broker" in self._options else None  # only reads use a broker's files directly
        return {name: value for name, value in self._options.items() if name != unused_option} | {"topic": topic}


def merges_schema(raw_options: Mapping[str, str]) -> bool:
    option = {name.lower(): value for name, value in raw_options.items() if name.lower() == "mergeschema"}
    return bool(option) and parse_sink(option | {"path": "any"}).merge_schema


def reads_change_feed(raw_options: Mapping[str, str]) -> bool:
    option = {name.lower(): value for name, value in raw_options.items() if name.lower() == "readchangefeed"}
    return bool(option) and parse_source(option | {"path": "any", "topic": "any"}).change_feed


def _with_clause(options: dict[str, str]) -> dict[str, str]:
    bounds: dict[str, str] = json.loads(options.pop(CLAUSE_OPTION, "{}"))
    return options | bounds


def _check_options(
    raw_options: Mapping[str, str], advice_by_option: Mapping[str, str], ignored: Collection[str] = ()
) -> dict[str, str]:
    options = {name.lower(): value for name, value in raw_options.items() if name.lower() not in ignored}
    for name, advice in advice_by_option.items():
        if name.lower() in options:
            raise InvalidArgument(
                f"remove the option {name}, which is not for a catalog's table; {advice}", option=name
            )
    return options
