"""Parsing of `format("jjq")` options into frozen values, without opening a store or calling Spark.

Names and meanings follow Spark's Kafka source where it has an equivalent. To add an option, list it in `declared`,
add a field to SourceOptions or SinkOptions, and set it in `parse_source` or `parse_sink`.
"""

import logging
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from jjq import InvalidArgument, TopicConfig
from jjq.base import filesystem
from jjq.base.checks import reject_tilde, short_repr
from jjq.base.urls import is_connection_string, is_database_url, without_password
from jjq.config import MAX_PARTITIONS
from jjq.model import check_name
from jjq.scans.feed_commits import COMMIT_TYPES, check_version_order
from pyspark_jjq import trust
from pyspark_jjq.options.boundaries import (
    EARLIEST,
    Boundary,
    Instant,
    Version,
    is_absolute_time,
    parse_boundary,
    with_feed_bound,
)
from pyspark_jjq.options.declared import BROKER_OPTIONS as BROKER_OPTIONS
from pyspark_jjq.options.declared import METADATA_COLUMNS as METADATA_COLUMNS
from pyspark_jjq.options.declared import SINK_OPTIONS as SINK_OPTIONS
from pyspark_jjq.options.declared import SOURCE_OPTIONS as SOURCE_OPTIONS
from pyspark_jjq.options.declared import URL_OPTION as URL_OPTION
from pyspark_jjq.options.declared import Option as Option
from pyspark_jjq.options.selection import Selection, parse_selection
from pyspark_jjq.options.values import LONG_MAX, names_in, parse_long, suggest_name

log = logging.getLogger("jjq.spark")

COLUMN_OPTIONS = ("columns", "metadata", "includeHeaders")  # the options that choose a read's columns
TOPIC_SETTINGS = {
    "retention": "retention",
    "retentionBytes": "retention_bytes",
    "history": "history",
    "compression": "compression",
}

# Options that Spark itself adds, that Kafka's sink accepts and ignores, or that concern partition columns.
_SPARK_OPTIONS = frozenset(
    {"checkpointlocation", "queryname", "outputmode", "includeheaders", "partitionoverwritemode"}
    | {"__v1_save_as_table_overwrite"}  # with Delta Lake's jars
)
_CHECKPOINT = "checkpointLocation"
_BROKER_SCHEMES = ("jjq://", "jjq+tls://")
_KAFKA_PREFIXES = ("kafka.", "kafkaconsumer.", "fetchoffset.", "groupidprefix")


@dataclass(frozen=True, slots=True)
class BrokerAccess:
    """Broker connection settings, and the directory for direct reads of its files. The repr omits the token."""

    token: str | None = field(default=None, repr=False)
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    retry_s: float = 30.0
    files: str | None = None
    direct_cold_reads: bool = True


class SharedUrl(str):  # noqa: SLOT000 - a str subclass cannot have non-empty slots
    """A shared store's URL, usable wherever a store path is expected. Only `full_url` includes its password."""

    full_url: str
    data: str | None

    def __new__(cls, url: str, data: str | None) -> SharedUrl:
        shared_url = super().__new__(cls, without_password(url))
        shared_url.full_url = url
        shared_url.data = data
        return shared_url

    def __reduce__(self) -> tuple[type[SharedUrl], tuple[str, str | None]]:
        return SharedUrl, (self.full_url, self.data)


class BrokerUrl(str):  # noqa: SLOT000 - a str subclass cannot have non-empty slots
    """A broker URL with its connection settings, usable wherever a store path is expected."""

    access: BrokerAccess
    authorities: bytes  # the contents of `tlsCa` that last worked in the process that sent this

    def __new__(cls, url: str, access: BrokerAccess, authorities: bytes = b"") -> BrokerUrl:
        broker_url = super().__new__(cls, url)
        broker_url.access = access
        broker_url.authorities = authorities
        return broker_url

    def __reduce__(self) -> tuple[type[BrokerUrl], tuple[str, BrokerAccess, bytes]]:
        authorities = trust.last_working_authorities(self, self.access.tls_ca) or self.authorities
        return BrokerUrl, (str(self), self.access, authorities)


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceOptions:
    """Parsed read options. `starting` and `ending` default to None; `ignored_names` lists options without effect."""

    path: str
    selection: Selection
    starting: Boundary | None = None
    starting_without_match: str = "error"
    ending: Boundary | None = None
    is_ending_ambiguous: bool = False  # it is a feed's endingTimestamp, which Delta Lake includes and Kafka does not
    fail_on_data_loss: bool = True
    max_offsets_per_trigger: int | None = None
    max_bytes_per_trigger: int | None = None
    event_time_order: str | None = None
    min_offsets_per_trigger: int | None = None
    max_trigger_delay_s: float = 900.0
    min_partitions: int | None = None
    max_records_per_partition: int | None = None
    columns: tuple[str, ...] | None = None
    metadata: tuple[str, ...] = ()
    include_headers: bool = False
    subscriber: str | None = None
    resume_writer: str | None = None
    async_progress: bool = False
    where: str | None = None
    latest_by_key: bool = False
    sets_latest_by_key: bool = False  # to either value
    with_base: bool = False  # a batch read of the log begins with the rows of the bases; see `keyed_reads`
    include_deletes: bool = False
    change_feed: bool = False
    by_version: bool = False  # it has startingVersion or endingVersion
    live_read: bool = False
    sets_live_read: bool = False  # to either value
    skip_change_commits: bool = False
    fail_on_new_columns: bool | None = None  # None: only if the query passes on all columns
    push_down_predicate: bool = False
    ignored_names: tuple[str, ...] = ()

    @property
    def asks_for_commits(self) -> bool:
        return (self.change_feed and self.by_version) or not COMMIT_TYPES.keys().isdisjoint(self.metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class SinkOptions:
    """Parsed write options."""

    path: str
    topic: str | None = None
    create_topic: bool = True
    merge_schema: bool = False
    overwrite_schema: bool = False
    replace_where: str | None = None
    partitioned_by: str = ""
    stream_columns: tuple[str, ...] | None = None  # a stream's partitionBy, or None if that is unknown
    partition_overwrite_mode: str | None = None
    partitions: int | None = None
    key: tuple[str, ...] | None = None
    delete_column: str | None = None
    sequence_by: str | None = None
    key_column: str | None = None
    timestamp_column: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)  # of a new topic
    dead_letter: str | None = None
    user_metadata: str | None = None
    writer_id: str | None = None
    batch_id: int | None = None
    is_per_table: bool = False  # `writer_id` is a txnAppId
    checkpoint: str = field(default="", compare=False)
    ignored_names: tuple[str, ...] = ()


def parse_source(options: Mapping[str, str]) -> SourceOptions:
    """Parse read options. Raises InvalidArgument."""
    by_name, ignored = _classify_options(options, SOURCE_OPTIONS, SINK_OPTIONS, "read")
    selection = parse_selection(by_name)
    max_offsets = _parse_positive(by_name, "maxOffsetsPerTrigger")
    min_offsets = _parse_positive(by_name, "minOffsetsPerTrigger")
    if max_offsets is not None and min_offsets is not None and min_offsets > max_offsets:
        raise InvalidArgument(
            f"minOffsetsPerTrigger {min_offsets} is more than maxOffsetsPerTrigger {max_offsets}; lower the minimum or raise "
            "the maximum"
        )
    change_feed = _parse_bool(by_name, "readChangeFeed", False)
    if change_feed and _parse_bool(by_name, "latestByKey", False):
        raise InvalidArgument(
            "readChangeFeed gives every change, and latestByKey only the last of each key; remove one of them",
            option="readChangeFeed",
        )
    path = _parse_store(by_name, options, reads=True)
    selection = _with_version(selection, by_name)
    starting = parse_boundary(by_name, "starting", selection)
    ending = parse_boundary(by_name, "ending", selection)
    includes_end = _parse_optional_bool(by_name, "endingBoundInclusive")
    if includes_end is not None:
        ending = with_feed_bound(ending, change_feed=change_feed, is_inclusive=includes_end)
    if isinstance(starting, Version) and isinstance(ending, Version):
        check_version_order(starting.number, ending.number)
    if isinstance(ending, Instant) and starting in (None, EARLIEST) and _parse_bool(by_name, "latestByKey", False):
        selection = replace(selection, ending_time=ending.text)
    return SourceOptions(
        path=path,
        selection=selection,
        starting=starting or (EARLIEST if change_feed else None),
        starting_without_match=_parse_choice(
            by_name, "startingOffsetsByTimestampStrategy", ("error", "latest"), "latest" if change_feed else "error"
        ),
        ending=ending,
        is_ending_ambiguous=change_feed and includes_end is None and is_absolute_time(ending),
        # A version is read completely or not at all.
        fail_on_data_loss=_parse_bool(by_name, "failOnDataLoss", True) or "versionasof" in by_name,
        max_offsets_per_trigger=max_offsets,
        max_bytes_per_trigger=_parse_positive(by_name, "maxBytesPerTrigger"),
        event_time_order=by_name.get("eventtimeorder"),
        min_offsets_per_trigger=min_offsets,
        max_trigger_delay_s=_parse_seconds(by_name, "maxTriggerDelay", 900.0),
        min_partitions=_parse_positive(by_name, "minPartitions"),
        max_records_per_partition=_parse_positive(by_name, "maxRecordsPerPartition"),
        columns=names_in(by_name, "columns"),
        metadata=_parse_metadata(by_name, change_feed),
        include_headers=_parse_bool(by_name, "includeHeaders", False),
        where=by_name.get("where"),
        latest_by_key=_parse_bool(by_name, "latestByKey", False),
        sets_latest_by_key="latestbykey" in by_name,
        include_deletes=_parse_bool(by_name, "includeDeletes", False),
        change_feed=change_feed,
        by_version=has_feed_versions(by_name),
        skip_change_commits=_parse_bool(by_name, "skipChangeCommits", False),
        live_read=_parse_bool(by_name, "liveRead", False),
        sets_live_read="liveread" in by_name,
        fail_on_new_columns=_parse_optional_bool(by_name, "failOnNewColumns"),
        push_down_predicate=_parse_bool(by_name, "pushDownPredicate", False),
        subscriber=check_name(by_name["subscriber"], "subscriber") if "subscriber" in by_name else None,
        resume_writer=check_name(by_name["resumewriter"], "writer") if "resumewriter" in by_name else None,
        async_progress=_parse_bool(by_name, "asyncProgressTrackingEnabled", False),
        ignored_names=ignored,
    )


def has_feed_versions(options: Mapping[str, str]) -> bool:
    return any(name.lower() in ("startingversion", "endingversion") for name in options)


def parse_version(text: str) -> int:
    if (version := parse_long(text)) is None:
        raise InvalidArgument(
            f"a version is a number from `jjq topic versions`, not {short_repr(text)}", option="versionAsOf"
        )
    return version


def _with_version(selection: Selection, options: Mapping[str, str]) -> Selection:
    if "versionasof" not in options:
        return selection
    has_end = any(name.startswith("ending") for name in options)
    if len(selection.names) != 1 or has_end or _parse_bool(options, "readChangeFeed", False):
        raise InvalidArgument(
            "a read of a version takes one topic by its name, without an ending option or readChangeFeed",
            option="versionAsOf",
        )
    return replace(selection, version=parse_version(options["versionasof"]))


def parse_sink(options: Mapping[str, str]) -> SinkOptions:
    """Parse write options. Raises InvalidArgument."""
    by_name, ignored = _classify_options(options, SINK_OPTIONS, SOURCE_OPTIONS, "write")
    is_per_table = "txnappid" in by_name and "writerid" not in by_name
    for alias, name in (("txnAppId", "writerId"), ("txnVersion", "batchId")):
        if (value := by_name.get(alias.lower())) is not None and by_name.setdefault(name.lower(), value) != value:
            raise InvalidArgument(f"{alias} is another name for {name}, but their values differ; remove one of them")
    batch_text = by_name.get("batchid")
    batch_id = None if batch_text is None else parse_long(batch_text)
    if batch_text is not None and batch_id is None:
        raise InvalidArgument(
            f"batchId must be a whole number from 0 to {LONG_MAX}, such as the ID that foreachBatch passes, not {short_repr(batch_text)}"
        )
    path = _parse_store(by_name, options, reads=False)
    checkpoint = next((value for name, value in options.items() if name.lower() == "checkpointlocation"), "")
    _check_checkpoint(checkpoint, path)
    return SinkOptions(
        path=path,
        topic=by_name.get("topic"),
        create_topic=_parse_bool(by_name, "createTopic", True),
        merge_schema=_parse_bool(by_name, "mergeSchema", False),
        overwrite_schema=_parse_bool(by_name, "overwriteSchema", False),
        replace_where=by_name.get("replacewhere"),
        partitioned_by=by_name.get("partitionedby", ""),
        partition_overwrite_mode=by_name.get("partitionoverwritemode")
        and _parse_choice(by_name, "partitionOverwriteMode", ("static", "dynamic"), "static"),
        partitions=_parse_positive(by_name, "partitions", MAX_PARTITIONS),
        key=names_in(by_name, "key"),
        delete_column=by_name.get("deletecolumn"),
        sequence_by=by_name.get("sequenceby"),
        key_column=by_name.get("keycolumn"),
        timestamp_column=by_name.get("timestampcolumn"),
        settings=_topic_settings(by_name),
        dead_letter=_parse_dead_letter(by_name),
        user_metadata=next((str(text) for name, text in options.items() if name.lower() == "usermetadata"), None),
        writer_id=by_name.get("writerid"),
        batch_id=batch_id,
        is_per_table=is_per_table,
        checkpoint=checkpoint,
        ignored_names=ignored,
    )


def _parse_dead_letter(options: Mapping[str, str]) -> str | None:
    if "deadletter" not in options:
        return None
    name = check_name(options["deadletter"], "topic")
    if name == options.get("topic"):
        raise InvalidArgument(
            f"deadLetter names the write's own topic; use another, such as {name}.dead", option="deadLetter"
        )
    return name


def _topic_settings(options: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings that the sink options give a new topic. Raises InvalidArgument for an invalid value."""
    settings: dict[str, Any] = {}
    for option, name in TOPIC_SETTINGS.items():
        if (text := options.get(option.lower())) is not None:
            settings[name] = None if text.lower() == "none" else text.lower() if name == "compression" else text
            try:
                TopicConfig().changed(settings)
            except InvalidArgument as error:
                raise InvalidArgument(f"option {option}: {error.message}") from None
    return settings


def _classify_options(
    options: Mapping[str, str],
    supported_options: tuple[Option, ...],
    other_side_options: tuple[Option, ...],
    operation: str,
) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the supported options by lower-case name, and the names of those that have no effect.

    `operation` is "read" or "write". Unknown options, and those of the other operation, raise InvalidArgument.
    """
    supported_names = {option.name.lower() for option in supported_options}
    other_side_names = {option.name.lower(): option.name for option in other_side_options}
    by_name: dict[str, str] = {}
    ignored_names: list[str] = []
    for name, value in options.items():
        lower_name = name.lower()
        if lower_name in supported_names:
            by_name[lower_name] = str(value).strip()
        elif lower_name.startswith(_KAFKA_PREFIXES):
            ignored_names.append(name)
        elif lower_name == _CHECKPOINT.lower() and operation == "read":
            raise InvalidArgument(
                "checkpointLocation has no effect on a read, so the query could not resume from it; move the option "
                "to writeStream, or remove it if the writer already has one",
                option=_CHECKPOINT,
            )
        elif lower_name in other_side_names and lower_name not in _SPARK_OPTIONS:
            side = "read" if operation == "write" else "write"
            raise InvalidArgument(
                f"{other_side_names[lower_name]} is an option for a {side}, not a {operation}; remove it"
            )
        elif lower_name in ("ignoredeletes", "ignorechanges") and operation == "read":
            raise InvalidArgument(
                f"Delta Lake has replaced the option {name} with skipChangeCommits, and jjq has only that; it skips the "
                "statements that update or delete rows"
            )
        elif lower_name == "paths":
            raise InvalidArgument(
                "cannot read several paths at once; read each store as its own DataFrame and union them"
            )
        elif lower_name not in _SPARK_OPTIONS:
            names = tuple(option.name for option in supported_options)
            raise InvalidArgument(
                f'format("jjq") has no option {name!r} for a {operation}; {suggest_name(name, names)}'
            )
    return with_named_address(by_name), tuple(sorted(ignored_names))


def with_named_address(options: Mapping[str, str]) -> dict[str, str]:
    """Move a URL in `path`, as from `load(url)`, to the option `broker` or `url`."""
    named_options = dict(options)
    path = options.get("path", "")
    if not (path.startswith(_BROKER_SCHEMES) or is_database_url(path)):
        return named_options
    if "broker" in options or "url" in options:
        raise InvalidArgument("the path is a URL, so it cannot be combined with broker or url; remove one of them")
    if path != without_password(path):  # Spark hides only an option named url
        raise InvalidArgument('Spark shows a path in plans and logs; pass a URL with a password as .option("url", ...)')
    named_options["url" if is_database_url(path) else "broker"] = named_options.pop("path")
    return named_options


_warned_options: set[str] = set()


def warn_ignored(ignored_names: Sequence[str]) -> None:
    """Warn of ignored options, once per process.

    Spark parses the options in several processes, so only one of those processes should call this.
    """
    text = ", ".join(ignored_names)
    if text and text not in _warned_options:
        _warned_options.add(text)
        log.warning("ignoring Kafka client options: %s", text)


def _parse_store(by_name: Mapping[str, str], options: Mapping[str, str], *, reads: bool) -> str:
    """Return the store that the options name, as a directory, a SharedUrl or a BrokerUrl."""
    path = to_local_path(by_name.get("path", ""))
    broker = by_name.get("broker", "")
    if is_database_url(broker):  # Spark hides an option named url in plans and logs
        raise InvalidArgument('pass a postgresql:// URL with .option("url", ...), not as the broker')
    if "url" in by_name and (path or broker):
        raise InvalidArgument("url cannot be combined with path or broker; remove one of them")
    if "data" in by_name and "url" not in by_name:
        raise InvalidArgument("data requires url; set url or remove data")
    if broker and path and not reads:
        raise InvalidArgument("a write takes either path or broker; remove one of them")
    if broker:
        return _parse_broker(broker, by_name, path or None)
    if "broker" in by_name:
        raise InvalidArgument("broker is empty; set it to jjq://host:port, or remove it and set path")
    for option in BROKER_OPTIONS:
        if option.name.lower() in by_name:
            raise InvalidArgument(f"{option.name} requires a broker; set broker or remove {option.name}")
    if path:
        return path
    if "url" in by_name:
        if not is_database_url(by_name["url"]):
            raise InvalidArgument("url must be postgresql://host/database; use path for a directory, or broker")
        return SharedUrl(by_name["url"], by_name.get("data"))
    kafka_hint = " instead of kafka.bootstrap.servers" if "kafka.bootstrap.servers" in map(str.lower, options) else ""
    raise InvalidArgument(
        f'no store specified: set .option("path", "/data/jjq"){kafka_hint} for a directory, or .option("broker", '
        '"jjq://host:4750") for a broker, or .option("url", "postgresql://host/db") for a shared store'
    )


def _check_checkpoint(checkpoint: str, store: str) -> None:
    """Raise InvalidArgument if the checkpoint is inside the store's directory, as is common with Delta Lake.

    Such a checkpoint would add unknown files to the store, and prevent the creation of a new store.
    """
    directory = checkpoint.removeprefix("file://").removeprefix("file:")
    if not directory or "://" in directory or isinstance(store, BrokerUrl | SharedUrl):
        return
    if Path(os.path.realpath(directory)).is_relative_to(os.path.realpath(store)):
        raise InvalidArgument(
            f"checkpointLocation {short_repr(checkpoint)} is inside the store {short_repr(store)}; move it to a "
            "directory outside the store, and set the option to that"
        )


def to_local_path(path: str) -> str:
    """Convert a `file:` URI to a path. Users may percent-encode it but Spark does not, so both forms work."""
    if is_connection_string(path) and not is_database_url(path) and not os.path.isdir(path):  # best effort
        raise InvalidArgument(
            'path looks like a database connection string; use .option("url", "postgresql://host/db")'
        )
    if not path.startswith("file:"):
        return reject_tilde(path)
    uri_path = path.removeprefix("file:")
    if uri_path.startswith("//"):
        host, _, rest = uri_path[2:].partition("/")
        if host not in ("", "localhost"):
            raise InvalidArgument(
                f"{short_repr(path)} is on machine {host!r}, but path must be local: use /data/jjq, or file:///data/jjq "
                'with three slashes; for a remote store, use .option("broker", "jjq://host:4750")'
            )
        uri_path = "/" + rest
    return uri_path if filesystem.exists(uri_path) else unquote(uri_path)


def _parse_broker(url: str, options: Mapping[str, str], files: str | None) -> BrokerUrl:
    """Build a BrokerUrl from the options, with defaults from the CLI's environment variables.

    `files` is the broker's directory, for direct reads. It and the TLS files must exist on the executors.
    """
    if not url.startswith(_BROKER_SCHEMES):
        raise InvalidArgument(f"broker must be jjq://host:port or jjq+tls://host:port, not {short_repr(url)}")
    tls = url.startswith("jjq+tls://")
    settings: dict[str, str | None] = {}
    for option in BROKER_OPTIONS:
        text = options.get(option.name.lower())
        if option.name.startswith("tls") and text and not tls:
            raise InvalidArgument(f"{option.name} requires jjq+tls://host:port, not {short_repr(url)}")
        reads_environment = (
            not text and option.default.startswith("JJQ_") and (tls or not option.name.startswith("tls"))
        )
        if reads_environment:
            text = os.environ.get(option.default)
        settings[option.name] = text or None
    if (settings["tlsCert"] is None) != (settings["tlsKey"] is None):
        raise InvalidArgument("tlsCert and tlsKey must be set together")
    retry_s = _parse_seconds(options, "retryFor", 30.0)
    return BrokerUrl(
        url,
        BrokerAccess(
            settings["token"],
            settings["tlsCa"],
            settings["tlsCert"],
            settings["tlsKey"],
            retry_s,
            files,
            _parse_bool(options, "directColdReads", True),
        ),
    )


def _parse_metadata(options: Mapping[str, str], change_feed: bool) -> tuple[str, ...]:
    names = names_in(options, "metadata") if options.get("metadata") else ()
    for name in names or ():
        if name in COMMIT_TYPES and not change_feed:
            raise InvalidArgument(f"metadata: only a change feed has {name}; set readChangeFeed to true")
        if name not in (*METADATA_COLUMNS, *COMMIT_TYPES):
            raise InvalidArgument(
                f"metadata: {short_repr(name)} is not a metadata column; {suggest_name(name, METADATA_COLUMNS)}"
            )
    return names or ()


def _parse_bool(options: Mapping[str, str], option: str, default: bool) -> bool:
    return _parse_choice(options, option, ("true", "false"), str(default)) == "true"


def _parse_optional_bool(options: Mapping[str, str], option: str) -> bool | None:
    return _parse_bool(options, option, False) if option.lower() in options else None


def _parse_choice(options: Mapping[str, str], option: str, choices: tuple[str, ...], default: str) -> str:
    text = options.get(option.lower(), default)
    if text.lower() not in choices:
        raise InvalidArgument(f"{option} must be {' or '.join(choices)}, not {short_repr(text)}")
    return text.lower()


def _parse_positive(options: Mapping[str, str], option: str, maximum: int = LONG_MAX) -> int | None:
    text = options.get(option.lower())
    if text is None:
        return None
    value = parse_long(text)
    if not value or value > maximum:
        raise InvalidArgument(f"{option} must be a whole number from 1 to {maximum}, not {short_repr(text)}")
    return value


# Spark's duration units. A bare number means milliseconds.
_UNITS_S = {"": 0.001, "us": 1e-6, "ms": 0.001, "s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}


def _parse_seconds(options: Mapping[str, str], option: str, default: float) -> float:
    text = options.get(option.lower())
    if text is None:
        return default
    match = re.fullmatch(r"([0-9]{1,15})\s*([a-z]*)", text.lower())
    if match is None or match[2] not in _UNITS_S or re.search(r"[\d\s]M$", text):  # M may mean months
        raise InvalidArgument(
            f"{option} must be a number with us, ms, s, m, h or d, such as 15m or 30s, not {short_repr(text)}"
        )
    return int(match[1]) * _UNITS_S[match[2]]
