"""The `JJQ_*` variables other than a broker's settings. Opening a store or starting a broker checks them."""

import os
from collections.abc import Mapping
from dataclasses import dataclass

from jjq.base.checks import parse_size

DISK_CACHE_BYTES = "JJQ_DISK_CACHE_BYTES"
# Addresses, paths and credentials, which need no parsing.
_TEXT_VARIABLES = (
    *("CONFIG", "DEBUG", "BROKER", "TOKEN", "TLS_CA", "CLIENT_CERT", "CLIENT_KEY"),
    *(f"REGISTRY_{name}" for name in ("USER_INFO", "TOKEN", "CERT", "KEY", "KEY_PASSWORD")),
)
VARIABLES = frozenset({DISK_CACHE_BYTES, *(f"JJQ_{name}" for name in _TEXT_VARIABLES)})


@dataclass(frozen=True, slots=True)
class ProcessSettings:
    disk_cache_bytes: int


def process_settings(variables: Mapping[str, str] = os.environ) -> ProcessSettings:
    """Returns the settings that the environment variables give. Raises InvalidArgument."""
    return ProcessSettings(parse_size(variables.get(DISK_CACHE_BYTES) or "2GiB", DISK_CACHE_BYTES))
