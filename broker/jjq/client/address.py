"""Broker addresses, transport options, and explanations of failed connections."""

import os
import re
import socket
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pyarrow.flight import FlightUnavailableError

from jjq import wire
from jjq.base.checks import short_repr
from jjq.base.urls import is_loopback
from jjq.errors import InvalidArgument, JjqError

_URL = re.compile(r"(jjq(?:\+tls)?)://(\[[0-9A-Fa-f:.]+\]|[\w.-]+)(?::([0-9]{1,5}))?/?")
_TLS_PROBE_S = 2.0  # timeout of the TLS probe
_NO_FLIGHT_ADVICE = "this is not a Flight port; `jjq serve` prints the Flight address, by default jjq://host:4750"
_NO_RESPONSE_PHRASES = ("before receiving SETTINGS frame", "Endpoint closing")
UNREACHABLE_ADVICE = {  # keyed by whether the address uses TLS
    False: "is `jjq serve` running there? If it uses TLS, connect with jjq+tls://",
    True: "is `jjq serve` running there? It may require a client certificate",
}


@dataclass(frozen=True, slots=True)
class Address:
    """A broker's address."""

    host: str
    port: int
    tls: bool

    @classmethod
    def parse(cls, url: object) -> Address:
        match = _URL.fullmatch(url) if isinstance(url, str) else None
        if match is None or int(match.group(3) or wire.PORT) > 65535:
            raise InvalidArgument(
                f"a broker URL must be jjq://host:port or jjq+tls://host:port, not {short_repr(url)}; use the Flight port "
                f"({wire.PORT} by default), not the HTTP port"
            )
        return cls(match.group(2), int(match.group(3) or wire.PORT), match.group(1) == "jjq+tls")

    @classmethod
    def parse_list(cls, url: object) -> list[Address]:
        """Parses `jjq://a:4750,b:4750`. The scheme may be repeated."""
        if not isinstance(url, str) or "," not in url:
            return [cls.parse(url)]
        first_url, *other_urls = (text.strip() for text in url.split(","))
        scheme = first_url.partition("://")[0]
        addresses = [
            cls.parse(first_url),
            *(cls.parse(text if "://" in text else f"{scheme}://{text}") for text in other_urls),
        ]
        if len({address.tls for address in addresses}) > 1:
            raise InvalidArgument(f"{short_repr(url)} mixes jjq:// and jjq+tls://; use one scheme for all brokers")
        return list(dict.fromkeys(addresses))

    @property
    def is_loopback(self) -> bool:
        return is_loopback(self.host)

    def __str__(self) -> str:
        return f"jjq{'+tls' if self.tls else ''}://{self.host}:{self.port}"


def broker_error_of(error: Exception) -> JjqError | None:
    """Returns the jjq error that the broker sent inside a Flight error, or None for a connection failure.

    Any error from a broker of another protocol is a ProtocolMismatch. The errors of protocol 1 have no number.
    """
    reply = getattr(error, "extra_info", None)
    if reply:
        try:
            packed_error = wire.decode(bytes(reply))
        except InvalidArgument:
            return None
        if isinstance(packed_error, dict) and "code" in packed_error:
            broker = wire.Release(packed_error.get("protocol", 1), packed_error.get("version"))
            if broker.protocol != wire.PROTOCOL:
                return wire.mismatch_error(client=wire.Release.current(), broker=broker, url=packed_error.get("url"))
            return wire.unpack_error(packed_error)
    return None


def failure_reason(error: Exception) -> str:
    """Extracts the cause from a long gRPC message."""
    text = " ".join(str(error).split())
    if any(phrase in text for phrase in _NO_RESPONSE_PHRASES):
        return "the server does not respond"
    match = re.search(
        r"(Connection refused|Connection reset by peer|Deadline Exceeded|Socket closed|Name or service not known|"
        r"Domain name not found|DNS resolution failed|stopping|Connection timed out|wrong version number|"
        r"Failed parsing HTTP/2|"
        r"certificate verify failed.*|Peer name .* is not in peer certificate|handshake failed)",
        text,
    )
    return match.group(1) if match else text[:200]


def is_unsent(error: Exception) -> bool:
    """Whether gRPC had no connection to send the request on. It reports this only before any server has seen it."""
    pattern = "failed to connect to all addresses|DNS resolution failed|errors resolving"
    return isinstance(error, FlightUnavailableError) and re.search(pattern, str(error)) is not None


def setting_hint(error: Exception, address: Address) -> str:
    """Advice for a configuration error, or an empty string if the failure may be temporary."""
    text = str(error)
    if "certificate verify failed" in text:
        return (
            "its certificate is not trusted; pass the certificate authority as tls_ca, or as JJQ_TLS_CA for the "
            "command line and Spark"
        )
    if "is not in peer certificate" in text:
        return "connect with a host name that is in its certificate"
    if "wrong version number" in text:
        return f"it does not use TLS; connect to jjq://{address.host}:{address.port}"
    if "missing selected ALPN property" in text or "Expected SETTINGS frame" in text:
        return _NO_FLIGHT_ADVICE
    return ""


def probe_tls(error: Exception, address: Address) -> str:
    """Returns advice if the server expects TLS, or else an empty string.

    This tries a TLS handshake, because a TLS server closes plain connections without giving a reason.
    """
    if address.tls or "refused" in str(error):
        return ""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The probe sends no data, so it need not trust the server.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    try:
        endpoint = address.host.strip("[]"), address.port
        with (
            socket.create_connection(endpoint, _TLS_PROBE_S) as tcp_socket,
            context.wrap_socket(tcp_socket) as tls_socket,
        ):
            serves_flight = tls_socket.selected_alpn_protocol() == "h2"
    except OSError, ValueError:  # includes TLS errors and invalid host names
        return ""
    if not serves_flight:
        return _NO_FLIGHT_ADVICE
    return f"it uses TLS; connect to jjq+tls://{address.host}:{address.port}"


def client_options(
    address: Address,
    ca: str | os.PathLike[str] | None,
    cert: str | os.PathLike[str] | None,
    key: str | os.PathLike[str] | None,
) -> dict[str, Any]:
    """Returns the arguments of a Flight client: gRPC settings, and the contents of the given PEM files."""
    options: dict[str, Any] = {
        "generic_options": [
            # Do not share a broken connection with the next client.
            ("grpc.use_local_subchannel_pool", 1),
            # Detects streams whose peer has vanished. Our own pings are more frequent.
            ("grpc.keepalive_time_ms", 10_000),
            ("grpc.keepalive_timeout_ms", 5_000),
            ("grpc.http2.ping_timeout_ms", 15_000),  # an unanswered ping holds back keepalives; 60 s by default
            ("grpc.initial_reconnect_backoff_ms", 50),
            ("grpc.max_reconnect_backoff_ms", 2_000),
            ("grpc.min_reconnect_backoff_ms", 5_000),  # the connect timeout; 20 s by default
        ]
    }
    has_tls_files = ca is not None or cert is not None or key is not None
    if has_tls_files and not address.tls:
        raise InvalidArgument(f"certificates require a TLS address: jjq+tls://{address.host}:{address.port}")
    if (cert is None) != (key is None):
        raise InvalidArgument("tls_cert and tls_key must be given together")
    for name, path in (("tls_root_certs", ca), ("cert_chain", cert), ("private_key", key)):
        if path is not None:
            try:
                options[name] = Path(path).read_bytes()
            except OSError as error:
                raise InvalidArgument(f"{os.fspath(path)!r} cannot be read: {error.strerror}") from error
            pem_label = "PRIVATE KEY" if name == "private_key" else "CERTIFICATE"
            if f"{pem_label}-----".encode() not in options[name]:
                raise InvalidArgument(f"{os.fspath(path)!r} contains no {pem_label.lower()} in PEM format")
    return options
