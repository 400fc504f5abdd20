"""The settings and status of pipes: frozen, validated values."""

from dataclasses import asdict, dataclass, fields
from typing import Any, Self
from urllib.parse import urlsplit
lazy import zoneinfo

from jjq.base.checks import check_bool, check_int, short_repr
from jjq.base.suggestions import did_you_mean
from jjq.errors import InvalidArgument
from jjq.model import EPHEMERAL, check_name

DEBEZIUM = "debezium"
PROTOBUF = "protobuf"
FORMATS = ("json", "avro", PROTOBUF, DEBEZIUM)
EPOCH_UNITS = ("s", "ms", "us", "ns")
DECIMALS = ("base64", "string")
ON_ERROR = ("dead_letter", "stop", "rescue")
REGISTRY_USER_INFO = "JJQ_REGISTRY_USER_INFO"
REGISTRY_TOKEN = "JJQ_REGISTRY_TOKEN"  # noqa: S105 - a name


@dataclass(frozen=True, kw_only=True, slots=True)
class Decoding:
    """How values become rows; see `Store.create_pipe`. `proto` is a descriptor set in base64, or .proto text."""

    format: str = "json"
    registry: str | None = None
    epoch_unit: str | None = None
    timezone: str | None = None
    max_columns: int = 500
    proto: str | None = None
    message: str | None = None

    def __post_init__(self) -> None:
        _check_choice("format", self.format, FORMATS if isinstance(self, PipeSettings) else FORMATS[:-1])
        check_int(self.max_columns, "max_columns", 0, 4000)
        if self.epoch_unit is not None:
            _check_choice("epoch_unit", self.epoch_unit, EPOCH_UNITS)
        if self.timezone is not None:
            _check_timezone(self.timezone)
        if self.registry is not None:
            _check_registry(self.registry)
        elif self.format == "avro":
            raise InvalidArgument("the format avro needs the URL of a schema registry")
        for name, value in (("proto", self.proto), ("message", self.message)):
            if not isinstance(value, str | None):
                raise InvalidArgument(f"{name} must be text, not {short_repr(value)}")
            if value is not None and self.format != PROTOBUF:
                raise InvalidArgument(f"{name} needs the format protobuf; set that format, or unset {name}")
        if self.format == PROTOBUF and (self.registry is None) == (self.proto is None):
            raise InvalidArgument(
                "the format protobuf needs either a registry, or proto for messages without schema IDs"
            )

    @classmethod
    def of(cls, given: dict[str, Any]) -> Self:
        """The settings with these values, where None stands for the default. Raises InvalidArgument."""
        names = [field.name for field in fields(cls)]
        for name in given.keys() - names:
            hint = did_you_mean(name, names, "'") or f"available: {', '.join(names)}"
            raise InvalidArgument(f"there is no setting {name!r}; {hint}")
        return cls(**{name: value for name, value in given.items() if value is not None})


@dataclass(frozen=True, kw_only=True, slots=True)
class PipeSettings(Decoding):
    """`schema` has the declared columns as Arrow IPC in base64. `dead_letter` is set once the pipe is stored."""

    source: str
    target: str
    key: tuple[str, ...] = ()
    sequence_by: str | None = None
    history: str | None = None
    partitions: int | None = None
    schema: str | None = None
    on_error: str | None = None
    dead_letter: str | None = None
    placeholder: str | None = None
    allow_new_columns: bool | None = None
    decimals: str | None = None

    def __post_init__(self) -> None:
        Decoding.__post_init__(self)
        raw_key: Any = self.key
        key = [raw_key] if isinstance(raw_key, str) else raw_key
        if not isinstance(key, (list, tuple)) or not all(isinstance(name, str) and name for name in key):
            raise InvalidArgument(f"key must be a column name or a list of them, not {short_repr(key)}")
        object.__setattr__(self, "key", tuple(key))
        for name in ("sequence_by", "history", "schema", "placeholder"):
            if not isinstance(getattr(self, name), str | None):
                raise InvalidArgument(f"{name} must be text, not {short_repr(getattr(self, name))}")
        if self.on_error is not None:
            _check_choice("on_error", self.on_error, ON_ERROR)
        if (
            self.allow_new_columns is not None
            and check_bool(self.allow_new_columns, "allow_new_columns")
            and not self.is_mirror
        ):
            raise InvalidArgument("allow_new_columns needs the format debezium; other pipes always add columns")
        if self.decimals is not None:
            _check_choice("decimals", self.decimals, DECIMALS)
            if self.decimals == "base64" and not self.is_mirror:
                raise InvalidArgument("decimals in base64 need the format debezium")
        if self.is_mirror and self.sequence_by:
            raise InvalidArgument("Debezium's events are in order, and its deletes have no sequence; omit sequence_by")
        names = [self.source, self.target, *([] if self.dead_letter is None else [self.dead_letter])]
        if any(check_name(name, "topic").endswith(EPHEMERAL) for name in names):
            raise InvalidArgument("a pipe cannot use an ephemeral topic, which may drop records")
        if len(set(names)) < len(names):
            raise InvalidArgument("a pipe's source, target and dead-letter topic must be different topics")

    @classmethod
    def from_dict(cls, stored: dict[str, Any]) -> PipeSettings:
        """Loads stored settings, and ignores those of later releases."""
        # Formats 1 to 3 store these three choices under keys of their own.
        stored = stored | {"on_error": "rescue"} if stored.get("rescue") else stored
        stored = stored | {"format": DEBEZIUM} if stored.get(DEBEZIUM) else stored
        stored = stored | stored.get(PROTOBUF, {})
        if (history := (stored.get("history") or "").strip()).endswith("M"):  # minutes, up to release 0.17.0
            stored["history"] = history.lower()
        return cls(**{field.name: stored[field.name] for field in fields(cls) if field.name in stored})

    @property
    def is_mirror(self) -> bool:
        return self.format == DEBEZIUM

    @property
    def on_rejection(self) -> str:
        """The policy for a record that cannot become a row: "stop" or "dead_letter"."""
        if self.on_error is None or self.on_error == "rescue":
            return "stop" if self.key or self.is_mirror else "dead_letter"
        return self.on_error


@dataclass(frozen=True, slots=True)
class PipeInfo:
    """A pipe's settings and progress.

    `state` is `running`, `paused`, `delayed` (it retries by itself) or `stopped` (until it is resumed), and `problem`
    says why. `lag` counts the source's records that it has yet to decode, and `positions` has its next offset by
    partition. `rows` and `dead` count the rows and dead letters that it has written, and `rescued` the rows with a value
    in `_rescued`. `created_at` is when it was created or last rebuilt, in microseconds. `stopped_partition` has the record
    that stopped it. During a rebuild, `rebuild` has the `state`, `problem`, `lag` and `rows` of that. `rebuilt` has the
    table's `rows`, `dead` and `columns`, both `before` and `after` the last rebuild. For Protobuf, `message` is the
    chosen type. `warnings` says where the table may differ from its source, until `alter_pipe(name, warnings=None)`.
    """

    name: str
    source: str
    target: str
    state: str
    problem: str | None
    lag: int
    rows: int
    dead: int
    positions: dict[int, int]
    format: str
    registry: str | None
    key: tuple[str, ...]
    on_error: str
    dead_letter: str
    epoch_unit: str | None
    timezone: str | None
    max_columns: int
    created_at: int
    rescued: int = 0
    stopped_partition: int | None = None
    rebuild: dict[str, Any] | None = None
    rebuilt: dict[str, Any] | None = None
    message: str | None = None
    warnings: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """The fields in JSON's types."""
        lists = {"key": list(self.key), "warnings": list(self.warnings)}
        return asdict(self) | {"positions": {str(p): offset for p, offset in self.positions.items()}} | lists

    @classmethod
    def from_dict(cls, values: dict[str, Any]) -> PipeInfo:
        conversions: dict[str, Any] = {
            "positions": {int(p): offset for p, offset in values["positions"].items()},
            "key": tuple(values["key"]),
        }
        conversions["warnings"] = tuple(values.get("warnings", ()))
        return cls(**{field.name: values[field.name] for field in fields(cls) if field.name in values} | conversions)


def describe_rebuild(report: dict[str, Any]) -> str:
    """The counts of `PipeInfo.rebuilt` as text."""
    before, after = (
        (counts["rows"], counts["dead"], len(counts["columns"])) for counts in (report["before"], report["after"])
    )
    return ", ".join(map("{} {:,} -> {:,}".format, ("rows", "dead letters", "columns"), before, after, strict=False))


def _check_choice(name: str, value: object, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise InvalidArgument(f"{name} must be one of {', '.join(map(repr, choices))}, not {short_repr(value)}")


def _check_timezone(name: Any) -> None:
    try:
        zoneinfo.ZoneInfo(name)
    except ValueError, KeyError, TypeError, OSError:
        raise InvalidArgument(f"unknown time zone {short_repr(name)}; use a name such as Europe/Paris") from None


def _check_registry(url: object) -> None:
    """Checks a schema registry's URL. The errors do not quote it, because it may have a password."""
    if isinstance(url, str) and not {"@", "?", "#"}.isdisjoint(url):
        raise InvalidArgument(
            "the registry's URL is stored and shown, so it cannot have credentials or a query; set "
            f"{REGISTRY_USER_INFO} (user:password) or {REGISTRY_TOKEN} in the processes that decode"
        )
    try:
        parts = urlsplit(url) if isinstance(url, str) and url.isascii() and url.isprintable() else urlsplit("")
        if parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and " " not in str(url):
            return
    except ValueError:
        pass
    raise InvalidArgument("registry must be a URL such as http://localhost:8081")
