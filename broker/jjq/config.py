"""Topic settings: frozen, validated values with units in their names."""

import contextlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from datetime import timedelta
from typing import Any

from jjq.base.checks import check_bool, check_int, parse_size, short_repr
from jjq.base.clock import format_duration, parse_duration
from jjq.base.delta_properties import CHANGE_FEED_PROPERTY, FILES_PROPERTY, parse_interval_us
from jjq.base.names import check_name
from jjq.base.suggestions import did_you_mean
from jjq.errors import Hint, InvalidArgument

SYNC_MODES = ("always", "interval", "none")
TIMESTAMPS = ("broker", "producer")
WHEN_FULL = ("drop_oldest", "drop_newest", "refuse")
CLEANUP_POLICIES = ("delete", "compact")
COMPRESSIONS = (None, "lz4", "zstd")
RETENTION_FIELDS = ("retention_us", "retention_bytes", "retention_segments")
DEFAULT_COMPRESSION = "zstd"  # of new topics
MAX_PARTITIONS = 1024
MAX_RECORD_BYTES = (1 << 31) - (1 << 20)
MAX_ROLL_BYTES = 64 << 30  # a segment and its last batch must fit in one upload to S3, which takes about 98 GiB
HOT_BYTES = 256 << 20  # the default size of a store's cache
DAY_US = 86_400_000_000
_CHANGE_FEED_HISTORY_US = 7 * DAY_US  # as long as Delta Lake keeps replaced files by default
GRACE_US = 600_000_000  # how long a file outlives its catalog row, so that planned reads can finish
REWRITTEN_GRACE_US = 10_000_000  # the same for a local file that maintenance has rewritten; its readers plan again
_MAPPINGS = ("kafka_settings", "properties")
_MAX_COMMENT_BYTES = 64 << 10  # every refresh of a topic reads them

type Duration = timedelta | str | int | float | None


@dataclass(frozen=True, kw_only=True, slots=True)
class TopicConfig:
    """Settings of a topic. A limit of `None` means unlimited.

    key: the columns that identify a row, as a name or a list. It is fixed at creation, and so is the partition count.
    sequence_by: the column that orders the changes of a key. The record with the highest value wins, and the later
        one on a tie. Every record needs a value, deletes too. It is fixed at creation.
    history_us: how long replaced and deleted rows are kept, in a topic with a key or the cleanup policy `compact`.
        Older records give way to a snapshot of the rows that were current then, so the table stays whole.
    replaced_history_us: how long all replaced topics are kept. In any other topic, the setting `history` is stored
        here, and drops no record. A topic that gets a key or the policy `compact` later has its history in both fields.
        A replacement inherits this field, even with a key.
    sync: `always` (on disk when acknowledged), `interval` (a power failure may lose the last `sync_interval_ms`) or
        `none` (the kernel decides). A process crash loses nothing in any mode.
    segment_bytes, segment_rows, segment_age_us: a new segment starts when any of these is reached. The default age
        is one day, or a seventh of the retention or history if that is less.
    retention_us, retention_bytes, retention_segments: the oldest segments beyond these limits are deleted. Age is
        measured from the append. The active segment counts towards the limits but is kept. A topic with a key takes
        a history instead.
    retention_waits: the subscribers and channels whose unread records retention must keep, or True for all. A name
        that no consumer has had yet keeps all records.
    local_retention_us, local_retention_bytes: archived segments beyond these limits leave the local disk and are read
        from the cold store. With 0 bytes, they leave as soon as they are archived.
    timestamps: `broker` (append time, never decreasing) or `producer` (supplied with each record).
    compression: `lz4`, `zstd` or None, applied to sealed segments and snapshots. New topics default to `zstd`.
    cleanup_policy: `compact` declares, as in Kafka, that no key may expire. The topic cannot have retention limits,
        and keeps every record unless it has a history.
    ephemeral: the topic is never synced, and is deleted when its last holder leaves or the machine reboots.
    max_records, when_full: the approximate capacity of an ephemeral topic (default 10,000), and its policy when
        full: `drop_oldest`, `drop_newest` or `refuse`. Dropped records are counted.
    kafka_settings: the names and values that Kafka's clients gave, kept to be reported back to them. A change takes a
        mapping, in which None removes a name. Only `delete.retention.ms` is applied from here.
    comment, properties: a description, and names with text values of your own. A change of `properties` takes a
        mapping, in which None removes a name.
    boot_id: the boot that an ephemeral topic belongs to, set by the store.
    """

    sync: str = "always"
    sync_interval_ms: int = 1000
    segment_bytes: int = 64 << 20
    segment_rows: int | None = None
    segment_age_us: int | None = None
    retention_us: int | None = None
    retention_bytes: int | None = None
    retention_segments: int | None = None
    retention_waits: bool | tuple[str, ...] = False
    timestamps: str = "broker"
    compression: str | None = None
    max_record_bytes: int = 64 << 20
    max_batch_bytes: int = 1 << 30
    ephemeral: bool = False
    max_records: int | None = None
    when_full: str = "drop_oldest"
    boot_id: str = ""
    local_retention_us: int | None = None
    local_retention_bytes: int | None = None
    key: tuple[str, ...] | None = None
    cleanup_policy: str = "delete"
    sequence_by: str | None = None
    kafka_settings: tuple[tuple[str, str], ...] = ()
    history_us: int | None = None
    comment: str | None = None
    properties: tuple[tuple[str, str], ...] = ()
    replaced_history_us: int | None = None

    def __post_init__(self) -> None:
        if self.key is not None:
            object.__setattr__(self, "key", _key_columns(self.key))
        if self.sequence_by is not None and not (self.key and isinstance(self.sequence_by, str)):
            raise InvalidArgument(
                f"sequence_by must be one column name, not {short_repr(self.sequence_by)}"
                if self.key
                else "sequence_by orders the changes of a key, so the topic needs a key too"
            )
        for name in _MAPPINGS:
            object.__setattr__(self, name, _text_pairs(name, getattr(self, name)))
        _check_comment_and_properties(self.comment, self.properties)
        _check_choice("sync", self.sync, SYNC_MODES)
        _check_choice("timestamps", self.timestamps, TIMESTAMPS)
        _check_choice("compression", self.compression, COMPRESSIONS)
        check_int(self.sync_interval_ms, "sync_interval_ms", 1, 3_600_000)
        check_int(self.segment_bytes, "segment_bytes", 4096, 1 << 40)
        check_int(self.max_record_bytes, "max_record_bytes", 1, MAX_RECORD_BYTES)
        check_int(self.max_batch_bytes, "max_batch_bytes", 1, 1 << 40)
        _check_choice("when_full", self.when_full, WHEN_FULL)
        if self.local_retention_bytes is not None:
            check_int(self.local_retention_bytes, "local_retention_bytes")
        check_bool(self.ephemeral, "ephemeral")
        _check_choice("cleanup_policy", self.cleanup_policy, CLEANUP_POLICIES)
        limits = (self.retention_us, self.retention_bytes, self.retention_segments, self.ephemeral)
        if self.cleanup_policy == "compact" and any(limits):
            raise InvalidArgument(
                "a topic with the cleanup policy 'compact' keeps every record; remove its retention, or use 'delete'"
            )
        if self.history_us is not None and not self.has_rows_by_key:
            raise InvalidArgument(
                "history_us keeps the latest record of each key, so the topic needs a key or the cleanup policy "
                "'compact'; use replaced_history_us"
            )
        if self.ephemeral and self.any_history_us is not None:
            raise InvalidArgument("an ephemeral topic keeps no past, so it cannot have a history")
        if self.history_us is not None and any(limits):
            raise InvalidArgument(
                "a keyed topic with a history keeps every current row, so it cannot have a retention",
                hint=_removal_hint([name.removesuffix("_us") for name in RETENTION_FIELDS if getattr(self, name)]),
            )
        if self.max_records is not None and not self.ephemeral:
            raise InvalidArgument("max_records is for ephemeral topics; use retention or retention_bytes instead")
        if not isinstance(self.retention_waits, bool):  # JSON supplies a list
            object.__setattr__(self, "retention_waits", _check_names("retention_waits", self.retention_waits))
        for name in (
            "segment_rows",
            "segment_age_us",
            "retention_us",
            "history_us",
            "replaced_history_us",
            "local_retention_us",
            "retention_bytes",
            "retention_segments",
            "max_records",
        ):
            if getattr(self, name) is not None:
                check_int(getattr(self, name), name, 1)

    @property
    def has_rows_by_key(self) -> bool:
        """Whether a record replaces the earlier ones with its key, as in a keyed or compacted topic."""
        return bool(self.key) or self.cleanup_policy == "compact"

    @property
    def any_history_us(self) -> int | None:
        """The value of the setting `history`: `history_us` for a keyed or compacted topic, else `replaced_history_us`."""
        return self.history_us if self.has_rows_by_key else self.replaced_history_us

    @property
    def roll_bytes(self) -> int:
        """The size at which a segment rolls. The limit applies without a bucket too, because one may be added later."""
        return min(self.segment_bytes, MAX_ROLL_BYTES)

    @property
    def roll_age_us(self) -> int:
        """The age at which a segment rolls, so that a slow topic expires too."""
        if self.history_us is not None:
            return min(self.history_step_us, self.segment_age_us or DAY_US)
        if self.segment_age_us is not None:
            return self.segment_age_us
        return DAY_US if self.retention_us is None else max(1, min(DAY_US, self.retention_us // 7))

    @property
    def history_step_us(self) -> int:
        """The precision with which maintenance applies the history."""
        return DAY_US if self.history_us is None else max(1, min(DAY_US, self.history_us // 7))

    @property
    def unread_age_limit_us(self) -> int | None:
        """The age at which a record may be removed although a channel has not read it, if there is such a limit."""
        return None if self.retention_waits else self.retention_us

    @property
    def delete_retention_us(self) -> int:
        """How long a base keeps deletes: Kafka's `delete.retention.ms`, by default a day if a Kafka client set compaction."""
        settings = dict(self.kafka_settings)
        with contextlib.suppress(KeyError, ValueError):
            return max(0, int(settings["delete.retention.ms"]) * 1000)
        kafka_compacts = "compact" in settings.get("cleanup.policy", "") or "max.compaction.lag.ms" in settings
        return DAY_US if kafka_compacts else 0

    def to_dict(self) -> dict[str, Any]:
        return asdict(self) | {name: list(map(list, getattr(self, name))) for name in _MAPPINGS}  # as JSON returns it

    def to_settings(self) -> dict[str, Any]:
        """Return the arguments of `create_topic` that give these settings, with durations as text."""
        values = self.to_dict() | {"history_us": self.any_history_us}
        del values["replaced_history_us"]
        for setting, field_name in _DURATIONS.items():
            duration_us = values.pop(field_name)
            values[setting] = None if duration_us is None else format_duration(duration_us)
        return values

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> TopicConfig:
        """Load stored settings, ignoring those from later versions and defaulting missing ones."""
        known_names = {field.name for field in fields(cls)}
        return cls(**{name: value for name, value in values.items() if name in known_names})

    def changed(self, settings: Mapping[str, Any], beside: Sequence[str] = ()) -> TopicConfig:
        """Return a copy with `settings` applied. Raises InvalidArgument.

        `beside` lists the caller's other argument names, as further suggestions for an unknown setting.
        """
        values = normalise_settings(settings, beside)
        for name in _MAPPINGS:
            if isinstance(changes := values.get(name), Mapping):  # merged, so that concurrent changes are all kept
                values[name] = dict(getattr(self, name)) | dict(changes)
        values |= self._history_fields(values)
        return replace(self, **values)

    def _history_fields(self, values: Mapping[str, Any]) -> dict[str, int | None]:
        """Return the two fields that store `history`, once the changed `values` apply."""
        key = values.get("key", self.key)
        is_compacted = values.get("cleanup_policy", self.cleanup_policy) == "compact"
        has_rows_by_key = bool(key) or is_compacted
        history_us = values.get("history_us", self.any_history_us)
        if "history_us" not in values and (history_us is None or has_rows_by_key == self.has_rows_by_key):
            return {}  # this also keeps a period that a keyed or compacted topic has inherited
        changes_meaning = has_rows_by_key != self.has_rows_by_key and not key and not self.key
        if changes_meaning and history_us is not None and "history_us" not in values:
            raise _changed_meaning_error(history_us, is_compacted)
        if not has_rows_by_key:
            return {"history_us": None, "replaced_history_us": history_us}
        keeps_replaced_topics = self.replaced_history_us is not None
        return {"history_us": history_us, "replaced_history_us": history_us if keeps_replaced_topics else None}


def _changed_meaning_error(history_us: int, is_compacted: bool) -> InvalidArgument:
    period = format_duration(history_us)
    if is_compacted:
        effect = (
            f"with the cleanup policy 'compact', the history would delete each key's earlier records after {period}"
        )
    else:
        effect = "without the cleanup policy 'compact', the history would no longer delete each key's earlier records"
    return InvalidArgument(f"{effect}; give the history again with the policy to accept that, or remove the history")


def replaced_topics_us(config: TopicConfig) -> int | None:
    """Return the period that a table has chosen for its replaced topics, or None if it has the default.

    `config` is that of the table's current topic. Without a key or a `history`, Delta Lake's properties decide. They
    only ever lengthen the period, because Delta Lake itself removes no file until a vacuum.
    """
    if config.key or config.history_us is not None or config.replaced_history_us is not None:
        return config.replaced_history_us
    properties = {name.lower(): text for name, text in config.properties}
    has_change_feed = properties.get(CHANGE_FEED_PROPERTY.lower(), "").lower() == "true"
    files_us = parse_interval_us(properties.get(FILES_PROPERTY.lower(), "")) or 0
    if has_change_feed:
        return max(files_us, _CHANGE_FEED_HISTORY_US)
    return max(files_us, DAY_US) if files_us else None


def replaced_period_us(config: TopicConfig) -> int:
    """Return how long a table keeps its replaced topics. The default is never stored, so it follows the retention."""
    return replaced_topics_us(config) or min(DAY_US, config.retention_us or DAY_US)


_DURATIONS = {
    "segment_age": "segment_age_us",
    "retention": "retention_us",
    "local_retention": "local_retention_us",
    "history": "history_us",
}


def normalise_settings(settings: Mapping[str, Any], beside: Sequence[str] = ()) -> dict[str, Any]:
    """Convert durations to microseconds and sizes to bytes. Raises InvalidArgument for unknown settings."""
    known_names = {field.name for field in fields(TopicConfig)} - {*_DURATIONS.values(), "replaced_history_us"}
    field_values: dict[str, Any] = {}
    for name, value in settings.items():
        if name in _DURATIONS:
            # Refuse a bare number: if the user meant days, reading it as seconds would delete records early.
            if isinstance(value, (int, float)) and not isinstance(value, bool):
                raise InvalidArgument(
                    f"{name} needs a unit: write '{short_repr(value)} days' or '{short_repr(value)} s', or give a timedelta"
                )
            field_values[_DURATIONS[name]] = parse_duration(value, name)
        elif name in known_names:
            field_values[name] = (
                parse_size(value, name) if name.endswith("_bytes") and isinstance(value, str) else value
            )
        else:
            names = sorted({*known_names, *_DURATIONS, *beside})
            hint = did_you_mean(name, names, "'") or f"available: {', '.join(names)}"
            raise InvalidArgument(f"a topic has no setting {name!r}; {hint}")
    return field_values


def check_keyed_retention(name: str, config: TopicConfig, earlier_configs: Iterable[TopicConfig] = ()) -> None:
    """Refuse a new retention on a keyed topic, because it deletes current rows and makes the table unreadable.

    `earlier_configs` are the settings that the topic has now, or had before a replacement. The retention is not new if
    one of them has a key and kept no more records.
    """
    limits = {field: limit for field in RETENTION_FIELDS if (limit := getattr(config, field))}
    if not (config.key and limits):
        return
    for earlier in earlier_configs:
        if earlier.key and all(limit >= (getattr(earlier, field) or math.inf) for field, limit in limits.items()):
            return
    names = [field.removesuffix("_us") for field in limits]
    removal = _removal_hint(names)
    purpose = "to delete only replaced and deleted rows"
    raise InvalidArgument(
        f"topic {name!r} cannot have a key and a new or lower {' or '.join(names)}, which would delete current rows "
        "and make its table unreadable",
        topic=name,
        hint=Hint(
            f'{removal.python}, and {purpose}, history="7 days"',
            cli=f"{removal.cli}, and {purpose}, --history 7d",
            http=f'{removal.http}, and {purpose}, "history": "7 days"',
            spark=f"{removal.spark}, and {purpose}, the table property history '7 days', or in Python, "
            f'store.alter_topic({name!r}, history="7 days")',
        ),
    )


def _removal_hint(settings: Sequence[str]) -> Hint:
    """Return the advice to remove these settings, for each interface."""
    return Hint(
        "pass " + ", ".join(f"{setting}=None" for setting in settings),
        cli="use " + " ".join(f"--{setting.replace('_', '-')} none" for setting in settings),
        http="set " + ", ".join(f'"{setting}": null' for setting in settings),
        spark="set " + ", ".join(f"{setting} 'none'" for setting in settings),
    )


def format_setting(name: str, value: Any) -> str:
    """Format a setting's value for display."""
    if value is None:
        return "none"
    return format_duration(value) if name in _DURATIONS.values() else short_repr(value)


def check_partitions(count: object) -> int:
    return check_int(count, "partitions", 1, MAX_PARTITIONS)


def _check_choice(name: str, value: object, choices: tuple[object, ...]) -> None:
    if value not in choices:
        choices_text = ", ".join(repr(choice) for choice in choices)
        raise InvalidArgument(f"{name} must be one of {choices_text}, not {short_repr(value)}")


def _key_columns(value: object) -> tuple[str, ...]:
    names = [value] if isinstance(value, str) else value
    if not isinstance(names, (list, tuple)) or not names or not all(isinstance(name, str) for name in names):
        raise InvalidArgument(f"key must be a column name or a list of them, not {short_repr(value)}")
    return tuple(names)


def _text_pairs(name: str, value: Any) -> tuple[tuple[str, str], ...]:
    """Convert a mapping, or the list of pairs that JSON supplies, to sorted pairs. Drop those whose value is None."""
    with contextlib.suppress(TypeError, ValueError):
        pairs = [(key, text) for key, text in dict(value).items() if text is not None]
        if all(isinstance(text, str) for pair in pairs for text in pair):
            return tuple(sorted(pairs))
    raise InvalidArgument(f"{name} must map names to text, not {short_repr(value)}")


def _check_comment_and_properties(comment: object, properties: Sequence[tuple[str, str]]) -> None:
    if not isinstance(comment, str | None):
        raise InvalidArgument(f"comment must be text, not {short_repr(comment)}")
    try:
        length = len("".join([comment or "", *map("".join, properties)]).encode())
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"the comment and properties must be valid Unicode: {error.reason}") from None
    if length > _MAX_COMMENT_BYTES:
        raise InvalidArgument(f"the comment and properties have {length:,} bytes; the limit is {_MAX_COMMENT_BYTES:,}")


def _check_names(name: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, (list, tuple)):
        raise InvalidArgument(f"{name} must be true, false, or a list of names, not {short_repr(value)}")
    return tuple(check_name(consumer, "channel") for consumer in value)
