"""The table of the broker's protocols, with their settings. Each protocol's code is in a folder of its own."""

import dataclasses
import os
import pkgutil
import typing
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from jjq.base.checks import check_int
from jjq.base.extras import install_advice
from jjq.errors import InvalidArgument
from jjq.server.counters import RequestCounters


def setting(default: Any, about: str) -> Any:
    """Declare a setting. `about` appears in --help, conf/jjq.toml and the reference."""
    return dataclasses.field(default=default, metadata={"about": about})


@dataclass(frozen=True, kw_only=True, slots=True)
class ProtocolSettings:
    """The protocols' part of `ServerSettings`.

    Every protocol has `NAME_port`, where None turns it off. It may have the switch `NAME`, `advertise_NAME_port`,
    `advertise_NAME_host`, and any settings of its own.
    """

    flight: bool = setting(True, "Serve Arrow Flight, used by Python, Spark and the command line")
    flight_port: int = setting(4750, "Flight port; 0 picks a free one")
    advertise_flight_port: int | None = setting(None, "Flight port for clients of a cluster, if it is mapped")
    http: bool = setting(True, "Serve HTTP and the web interface; needs the `server` extra")
    http_port: int = setting(4751, "HTTP port; 0 picks a free one")
    nsq_port: int | None = setting(None, "NSQ TCP port, usually 4150; off by default, and 0 picks a free one")
    kafka_port: int | None = setting(None, "Kafka port, usually 9092; off by default, and needs the `kafka` extra")
    advertise_kafka_port: int | None = setting(None, "Kafka port for clients, if it is mapped")
    second_kafka_port: int | None = setting(None, "Kafka port for clients in another network, such as containers")
    advertise_second_kafka_host: str | None = setting(None, "This broker's name for clients of the second Kafka port")
    advertise_second_kafka_port: int | None = setting(None, "Second Kafka port for clients, if it is mapped")
    group_retention: str | None = setting(None, "Delete Kafka groups that are unused for this long, such as 7 days")
    group_session_timeout_s: int = setting(45, "Seconds until a silent member with group.protocol=consumer is removed")
    max_transaction_bytes: int = setting(1 << 30, "Size of the records that one Kafka transaction may hold")
    max_transaction_timeout_s: int = setting(3600, "Longest transaction.timeout.ms of a Kafka producer, in seconds")
    max_open_transactions: int = setting(1000, "Kafka transactions that may be open in the store at once")


class ProtocolServer(typing.Protocol):
    """Serves a store over one network protocol. It cannot be restarted.

    Its class takes the `Store`, the `ServerSettings`, the `Guard`, a function to call if the server exits unexpectedly,
    and the servers that started before it, by protocol name.
    """

    @property
    def requests(self) -> RequestCounters | None:
        """The counters that /metrics reports as `jjq_NAME_*`."""

    @property
    def session_count(self) -> int:
        """The connected clients, for `Store.brokers`."""

    def start(self) -> int:
        """Bind, serve in background threads and return the port. Raises OSError or InvalidArgument."""

    def stop(self, grace: float) -> None:
        """Refuse new requests, notify streaming clients, and close after at most `grace` seconds."""


@dataclass(frozen=True, kw_only=True)
class Protocol:
    """A network protocol. Its code is named by import path, because it loads slowly and may need optional packages."""

    name: str
    server: str  # the class of its ProtocolServer
    scheme: str
    tls_scheme: str | None = None  # if TLS changes the scheme
    requires: str = "a complete installation of jjq"  # shown if the server cannot be imported
    extra: str | None = None  # shown instead of `requires`, with the command that installs it
    result_label: str = "code"  # the label of a request's result in /metrics
    http_routes: tuple[str, ...] = ()  # route tables that the HTTP server adds, even if this protocol is off

    def port(self, settings: ProtocolSettings) -> int | None:
        """The port to listen on, or None if the protocol is off."""
        return getattr(settings, f"{self.name}_port") if getattr(settings, self.name, True) else None

    def advertised_port(self, settings: ProtocolSettings, bound_port: int) -> int:
        return getattr(settings, f"advertise_{self.name}_port", None) or bound_port

    def url(self, host: str, port: int, *, tls: bool) -> str:
        scheme = self.tls_scheme if tls and self.tls_scheme else self.scheme
        return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"

    def server_class(self) -> Callable[..., ProtocolServer]:
        """Import the server. Raises InvalidArgument if a package is missing."""
        # Otherwise gRPC logs failed TLS handshakes in a format other than JSON.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        try:
            return typing.cast("Callable[..., ProtocolServer]", pkgutil.resolve_name(self.server))
        except ModuleNotFoundError as error:
            disable_flag = f"--no-{self.name}" if hasattr(ProtocolSettings, self.name) else f"--{self.name}-port none"
            requirement = self.requires
            if self.extra is not None:
                requirement = f"the `{self.extra}` extra: {install_advice(self.extra)}"
            raise InvalidArgument(
                f"{self.name} needs {requirement} ({error.name} is missing); or disable it with {disable_flag}"
            ) from error


# Servers start in this order. HTTP is last, because it reports on the others.
PROTOCOLS = (
    Protocol(
        name="flight",
        server="jjq.server.flight.server:FlightServer",
        scheme="jjq",
        tls_scheme="jjq+tls",
        requires="a pyarrow build with Flight",
    ),
    Protocol(
        name="nsq",
        server="jjq.server.nsq.server:NsqServer",
        scheme="nsq",
        http_routes=("jjq.server.nsq.routes:table", "jjq.server.nsq.status_routes:table"),
    ),
    Protocol(
        name="kafka",
        server="jjq.server.kafka.server:KafkaServer",
        scheme="kafka",
        extra="kafka",
    ),
    Protocol(
        name="second_kafka",
        server="jjq.server.kafka.server:SecondListener",
        scheme="kafka",
        extra="kafka",
    ),
    Protocol(
        name="http",
        server="jjq.server.http.server:HttpServer",
        scheme="http",
        tls_scheme="https",
        extra="server",
        result_label="status",
    ),
)


def enabled_protocols(settings: ProtocolSettings) -> list[Protocol]:
    return [protocol for protocol in PROTOCOLS if protocol.port(settings) is not None]


def check_ports(settings: ProtocolSettings) -> None:
    """Raise InvalidArgument unless some protocol is on, and all ports are valid and distinct."""
    for protocol in PROTOCOLS:
        for name, min_port in ((f"{protocol.name}_port", 0), (f"advertise_{protocol.name}_port", 1)):
            if (port := getattr(settings, name, None)) is not None:
                check_int(port, name, min_port, 65535)
    if settings.second_kafka_port is not None and settings.kafka_port is None:
        raise InvalidArgument("second_kafka_port needs kafka_port; set both, or use kafka_port for a single listener")
    if not enabled_protocols(settings):
        raise InvalidArgument("there is nothing to serve: every protocol is off")
    port_owners: dict[int, Protocol] = {}
    for protocol in enabled_protocols(settings):
        if (port := protocol.port(settings)) and (owner := port_owners.setdefault(port, protocol)) is not protocol:
            raise InvalidArgument(f"{owner.name}_port and {protocol.name}_port are both {port}; they must differ")
