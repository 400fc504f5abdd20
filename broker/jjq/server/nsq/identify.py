"""The IDENTIFY command: a client's options and the broker's reply."""

import json
from dataclasses import dataclass, fields
from importlib.metadata import version
from typing import Any

from jjq.base.checks import short_repr
from jjq.server.nsq.protocol import MAX_READY, ProtocolError
from jjq.server.operations.internals import ACK_TIMEOUT_US

VERSION = version("jjq")
_MAX_TIMEOUT_MS = 900_000
_MAX_TEXT_LENGTH = 255
_RANGES = {"heartbeat_interval": (1000, 60_000), "msg_timeout": (1000, _MAX_TIMEOUT_MS), "sample_rate": (0, 99)}


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """The options that jjq uses, under NSQ's names. Durations are milliseconds."""

    client_id: str = ""
    hostname: str = ""
    user_agent: str = ""
    feature_negotiation: bool = False
    tls_v1: bool = False
    heartbeat_interval: int = 30_000  # -1 disables heartbeats
    msg_timeout: int = 0  # 0 uses the channel's ack_timeout
    sample_rate: int = 0  # the percentage to deliver; 0 delivers everything


def parse_options(body: bytes) -> ClientOptions:
    """Parse the body of IDENTIFY. Unknown options are ignored. Null and zero select the default."""
    try:
        request = json.loads(body)
    except ValueError, RecursionError:
        request = None
    if not isinstance(request, dict):
        raise ProtocolError("E_BAD_BODY", "the body of IDENTIFY must be a JSON object")
    options: dict[str, Any] = {}
    for field in fields(ClientOptions):
        name = field.name
        value = request.get(field.name)
        kind = type(getattr(ClientOptions(), field.name))
        if value is not None and type(value) is not kind:
            raise ProtocolError("E_BAD_BODY", f"{name} must be of type {kind.__name__}, not {short_repr(value)}")
        if not value:
            continue
        if name in _RANGES and (name, value) != ("heartbeat_interval", -1):
            low, high = _RANGES[name]
            if not low <= value <= high:
                raise ProtocolError("E_BAD_BODY", f"{name} must be from {low} to {high}, not {short_repr(value)}")
        if isinstance(value, str):  # these labels are stored in the catalog and shown in terminals
            value = "".join(filter(str.isprintable, value[:_MAX_TEXT_LENGTH]))
        options[name] = value
    return ClientOptions(**options)


def encode_features(options: ClientOptions, *, tls: bool, auth_required: bool) -> bytes:
    """Encode the negotiated features. Output is neither compressed nor delayed."""
    reply = {
        "version": VERSION,
        "max_rdy_count": MAX_READY,
        "max_msg_timeout": _MAX_TIMEOUT_MS,
        "msg_timeout": options.msg_timeout or ACK_TIMEOUT_US // 1000,
        "sample_rate": options.sample_rate,
        "tls_v1": tls,
        "auth_required": auth_required,
        "snappy": False,
        "deflate": False,
        "deflate_level": 0,
        "max_deflate_level": 0,
        "output_buffer_size": 0,
        "output_buffer_timeout": 0,
    }
    return json.dumps(reply).encode()
