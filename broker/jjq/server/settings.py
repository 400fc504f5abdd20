"""Broker settings. Flags override the environment, which overrides the configuration file."""

import dataclasses
import math
import os
import re
import socket
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import NoneType
from typing import Any, get_args

from jjq.base.checks import MAX_INT, check_int, check_number, parse_size, reject_tilde, short_repr
from jjq.base.clock import parse_duration
from jjq.base.environment import VARIABLES, process_settings
from jjq.base.imports import hide_lazy_imports
from jjq.base.suggestions import find_likely_names
from jjq.base.urls import is_database_url, is_loopback, without_password
from jjq.config import MAX_PARTITIONS
from jjq.directory import layout
from jjq.errors import InvalidArgument
from jjq.model import check_name
from jjq.server.protocols import Protocol, ProtocolSettings, check_ports, setting
from jjq.store import Store, open_store
from jjq.system import files
lazy from jjq.directory.root import directory_of

__dir__ = hide_lazy_imports(globals())

PREFIX = "JJQ_"
LOG_LEVELS = ("debug", "info", "warning", "error")
_TEST_PREFIXES = ("JJQ_BENCH", "JJQ_TEST")
# Variables that Kubernetes sets for a service named jjq. Its JJQ_PORT is a URL, so JJQ_PORT=8080 is still an error.
_SERVICE_LINK = re.compile(
    r"JJQ_(.*_)?(SERVICE_(HOST|PORT)(_.*)?=.*|PORT_\d+_(TCP|UDP|SCTP)(_.*)?=.*|PORT=(tcp|udp|sctp)://.*)", re.DOTALL
)


@dataclass(frozen=True, kw_only=True, slots=True)
class ServerSettings(ProtocolSettings):
    """Validated broker settings. A limit of None means unlimited."""

    store: Path | str = dataclasses.field(
        repr=False, metadata={"about": "Store directory or postgresql:// URL; created if missing"}
    )
    data: str | None = setting(None, "Object storage URL for a new store in PostgreSQL")
    auto_create: bool = setting(True, "Create topics on first use")
    default_partitions: int = setting(1, "Partitions of a topic created on first use, as Kafka's num.partitions")
    compact_history: str | None = setting(None, "History of new Kafka topics with cleanup.policy=compact, such as 7d")
    host: str = setting("127.0.0.1", "Listen address; 0.0.0.0 for all interfaces")
    advertise_host: str | None = setting(None, "Name under which clients of a cluster reach this broker")
    tls_cert: Path | None = setting(None, "PEM certificate chain for all ports")
    tls_key: Path | None = setting(None, "PEM private key")
    tls_client_ca: Path | None = setting(None, "Require client certificates signed by an authority in this PEM file")
    tokens: Path | None = setting(None, "Token file; defaults to tokens.json in the store, if present")
    allow_insecure: bool = setting(False, "Accept remote clients without TLS or tokens")
    maintenance: bool = setting(True, "Take part in maintenance; otherwise another process must run it")
    pipes: bool = setting(True, "Run pipes; otherwise another broker or `jjq pipe run --follow` must run them")
    child_processes: int | None = setting(
        None, "Most processes for busy pipes and maintenance; by default one for each core, up to 4"
    )
    hot_bytes: int = setting(256 << 20, "Memory budget of the hot store")
    cache_bytes: int = setting(256 << 20, "Memory for the segments of a shared store that this broker owns")
    max_request_bytes: int = setting(64 << 20, "Largest request, or Flight message, after decompression")
    request_memory_bytes: int = setting(128 << 20, "Total size of the requests in progress; large ones wait beyond it")
    max_record_bytes: int = setting(16 << 20, "Largest record, in addition to the topic's limit")
    max_object_bytes: int = setting(4 << 30, "Largest object")
    max_connections: int = setting(
        2000, "Limit on the connections of each port; for Flight, on clients and upload streams"
    )
    max_subscriptions: int = setting(2000, "Limit on streaming clients across all ports")
    shared_core: bool = setting(
        True, "Keep the threads of small Flight and Kafka requests on one core while there are many"
    )
    buffer_bytes: int = setting(4 << 20, "Output queued per HTTP or NSQ connection before it is closed")
    token_records_per_s: int | None = setting(None, "Default push rate limit per token, in records")
    token_bytes_per_s: int | None = setting(None, "Default push rate limit per token, in bytes")
    heartbeat_s: float = setting(15.0, "Heartbeat interval of idle HTTP streams")
    stop_grace_s: float = setting(3.0, "Time for requests to finish at shutdown")
    events_topic: str = setting("events", "Topic behind /api/events")
    events_segments: int | None = setting(None, "Segments retained in a newly created events topic")
    events_segment_bytes: int = setting(64 << 20, "Segment size of a newly created events topic")
    origins: tuple[str, ...] = setting((), "Allowed browser origins, as https://host:port")
    audit_log: Path | None = setting(None, "Audit log file; defaults to the main log")
    log_level: str = setting("info", "One of debug, info, warning or error")

    def __post_init__(self) -> None:
        check_ports(self)
        parse_duration(self.group_retention, "group_retention")
        check_int(self.group_session_timeout_s, "group_session_timeout_s", 1, 1800)
        check_int(self.max_transaction_bytes, "max_transaction_bytes", 1024, 1 << 40)
        check_int(self.max_transaction_timeout_s, "max_transaction_timeout_s", 1, 7 * 86_400)
        check_int(self.max_open_transactions, "max_open_transactions", 1, 1_000_000)
        for name in ("max_request_bytes", "max_record_bytes", "max_object_bytes", "buffer_bytes"):
            check_int(getattr(self, name), name, 1024, 1 << 40)
        for name in ("advertise_host", "advertise_second_kafka_host"):
            host = getattr(self, name)
            if host is not None and not re.fullmatch(r"[\w.-]+|[\w.]*:[\w.]*:[\w.:]*", host):
                raise InvalidArgument(f"{name} must be a name or address without a port, not {short_repr(host)}")
        check_int(self.default_partitions, "default_partitions", 1, MAX_PARTITIONS)
        parse_duration(self.compact_history, "compact_history")
        if self.child_processes is not None:
            check_int(self.child_processes, "child_processes", 0, 256)
        check_int(self.cache_bytes, "cache_bytes")
        check_int(self.hot_bytes, "hot_bytes")
        check_int(self.request_memory_bytes, "request_memory_bytes")
        check_int(self.events_segment_bytes, "events_segment_bytes", 4096, 1 << 40)
        for name in ("max_connections", "max_subscriptions"):
            check_int(getattr(self, name), name, 1)
        for name in ("token_records_per_s", "token_bytes_per_s", "events_segments"):
            if getattr(self, name) is not None:
                check_int(getattr(self, name), name, 1)
        check_number(self.heartbeat_s, "heartbeat_s", 0.05, 3600)
        check_number(self.stop_grace_s, "stop_grace_s", 0, 86400)
        check_name(self.events_topic, "topic")
        if self.log_level not in LOG_LEVELS:
            raise InvalidArgument(f"log_level must be one of {', '.join(LOG_LEVELS)}, not {short_repr(self.log_level)}")
        if not self.host:
            raise InvalidArgument("host must be an address to listen on, such as 127.0.0.1 or 0.0.0.0")
        if (self.tls_cert is None) != (self.tls_key is None):
            raise InvalidArgument("tls_cert and tls_key must be set together")
        if self.tls_client_ca is not None and self.tls_cert is None:
            raise InvalidArgument("tls_client_ca needs tls_cert and tls_key")
        for origin in self.origins:
            if not re.fullmatch(r"https?://[^/\s]+", origin):
                raise InvalidArgument(
                    f"origins must have the form https://host:port without a path, not {short_repr(origin)}"
                )

    @property
    def tls(self) -> bool:
        return self.tls_cert is not None

    @property
    def is_shared(self) -> bool:
        return is_database_url(self.store)

    @property
    def advertised_host(self) -> str:
        return self.advertise_host or self._own_host

    def advertised_host_of(self, protocol: str) -> str:
        """Return the host name that a protocol's clients are given.

        A listener with a host setting of its own is for another network, so `advertise_host` does not apply to it.
        """
        return getattr(self, f"advertise_{protocol}_host", self.advertise_host) or self._own_host

    def advertised_url(self, protocol: Protocol, bound_port: int) -> str:
        host = self.advertised_host_of(protocol.name)
        return protocol.url(host, protocol.advertised_port(self, bound_port), tls=self.tls)

    @property
    def _own_host(self) -> str:
        is_wildcard = not self.host.strip("0.:")
        return socket.gethostname() if is_wildcard else self.host

    @property
    def on_loopback(self) -> bool:
        return is_loopback(self.host)

    @property
    def tokens_file(self) -> Path:
        if self.tokens is None and is_database_url(self.store):
            raise InvalidArgument("a shared store keeps its tokens in its catalog, not in a file")
        return self.tokens or tokens_in(Path(self.store))

    def open_store(self, **options: Any) -> Store:
        """Open the store with further options of `jjq.open`."""
        if is_database_url(self.store):
            return open_store(self.store, data=self.data, **options)
        return open_store(Path(self.store).absolute(), **options)

    @property
    def location(self) -> str:
        """The store's directory or URL, for display."""
        return without_password(self.store) if is_database_url(self.store) else str(Path(self.store).absolute())


_LISTED_FIRST = ("store", "data", "auto_create", "default_partitions", "compact_history", "host")
FIELDS = {
    field.name: field
    for field in sorted(dataclasses.fields(ServerSettings), key=lambda field: field.name not in _LISTED_FIRST)
}


def is_size(name: str) -> bool:
    """Whether a setting is a byte count, which accepts units such as 64MB."""
    return name.endswith(("_bytes", "_bytes_per_s"))


def value_type(name: str) -> Any:
    """Return the type of a setting's values other than None."""
    declared_type = FIELDS[name].type
    match get_args(declared_type):
        case (inner_type, alternative) if alternative is NoneType:
            return inner_type
        case _:
            return declared_type


def tokens_in(store: Path) -> Path:
    """Return the default token file of a store."""
    return store / layout.TOKENS


def load(
    flags: Mapping[str, Any],
    environment: Mapping[str, str] = os.environ,
    config: Path | None = None,
    *,
    store: Path = Path("jjq-data"),
) -> ServerSettings:
    """Combine flags, `JJQ_*` variables and a TOML file. `store` is the default directory."""
    values: dict[str, Any] = {"store": store}
    if config is not None:
        values |= _from_file(config)
    values |= from_environment(environment)
    for name, value in flags.items():
        values[name] = parse(name, value, f"--{name.replace('_', '-')}")
    return ServerSettings(**values)


def from_environment(environment: Mapping[str, str]) -> dict[str, Any]:
    process_settings(environment)
    values = {}
    for variable, value in environment.items():
        if not variable.startswith(PREFIX) or variable in VARIABLES or variable.startswith(_TEST_PREFIXES):
            continue
        name = variable.removeprefix(PREFIX).lower()
        if name in FIELDS:
            values[name] = parse(name, value, variable)
        elif not _SERVICE_LINK.fullmatch(f"{variable}={value}"):
            raise InvalidArgument(f"unknown setting {variable} in the environment{_spelling_hint(name, PREFIX)}")
    return values


def _from_file(path: Path) -> dict[str, Any]:
    try:
        with files.translate_errors("read", path):
            text = files.read(path).decode("utf-8-sig")
        document = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise InvalidArgument(f"{path} is not valid TOML: {error}") from error
    values = {}
    for name, value in document.items():
        if name not in FIELDS:
            raise InvalidArgument(f"unknown setting {name!r} in {path}{_spelling_hint(name)}")
        value = parse(name, value, f"{path}, {name}")
        # Paths are relative to the file, because a service's working directory is arbitrary.
        values[name] = path.absolute().parent / value if isinstance(value, Path) else value
    return values


def _spelling_hint(name: str, prefix: str = "") -> str:
    suggestions = [prefix + match.upper() if prefix else match for match in find_likely_names(name, FIELDS)]
    return f"; did you mean {' or '.join(suggestions)}?" if suggestions else "; see `jjq serve --help`"


def parse(name: str, value: Any, where: str) -> Any:
    """Parse a setting from text or a TOML value. Errors name the source `where`."""
    is_optional = NoneType in get_args(FIELDS[name].type)
    if is_optional and (value is None or value == "none"):
        return None
    parse_value = _parse_size if is_size(name) else _PARSERS[value_type(name)]
    try:
        return parse_value(value)
    except InvalidArgument as error:
        raise InvalidArgument(f"{where}: {error.message}") from error


def _parse_path(value: Any) -> Path:
    return Path(reject_tilde(str(value) if isinstance(value, Path) else _parse_text(value)))


def _parse_store(value: Any) -> Path | str:
    if is_database_url(value):
        return value
    path = _parse_path(value)
    directory_of(value)  # rejects other URLs
    return path


def _parse_text(value: Any) -> str:
    if not isinstance(value, str) or not value or "\0" in value:
        raise InvalidArgument(f"expected a non-empty string, not {short_repr(value)}")
    return value


def _parse_flag(value: Any) -> bool:
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and value.lower() in ("true", "yes", "on", "1", "false", "no", "off", "0"):
        return value.lower() in ("true", "yes", "on", "1")
    raise InvalidArgument(f"expected true or false, not {short_repr(value)}")


def _parse_integer(value: Any) -> int:
    if isinstance(value, str) and re.fullmatch(r"\d{1,18}", value):
        value = int(value)
    return check_int(value, "the value", 0, MAX_INT)


def _parse_size(value: Any) -> int:
    return parse_size(value) if isinstance(value, str) else _parse_integer(value)


def _parse_number(value: Any) -> float:
    try:
        value = float(value) if isinstance(value, str) else value
    except ValueError:
        value = math.nan
    return float(check_number(value, "the value", 0, math.inf))


def _parse_texts(value: Any) -> tuple[str, ...]:
    """Parse a list or a comma-separated string."""
    if isinstance(value, str):
        return tuple(word.strip() for word in value.split(",") if word.strip())
    if not isinstance(value, (list, tuple)):
        raise InvalidArgument(f"expected a list, not {short_repr(value)}")
    return tuple(_parse_text(element) for element in value)


_PARSERS: dict[Any, Callable[[Any], Any]] = {
    Path: _parse_path,
    Path | str: _parse_store,
    str: _parse_text,
    bool: _parse_flag,
    int: _parse_integer,
    float: _parse_number,
    tuple[str, ...]: _parse_texts,
}
