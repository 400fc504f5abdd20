"""The URL of a shared store: a libpq URL with a few options of jjq's own."""

import os
import re
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

import psycopg

from jjq.base.checks import check_int, parse_size
from jjq.base.urls import without_password
from jjq.errors import InvalidArgument

_OWN_OPTIONS = {"schema": "jjq", "pool_size": "8", "idle_s": "10", "retry_s": "30", "max_backlog_bytes": "1 GiB"}
# With these, each end detects that the other has vanished within about 30 seconds.
_LIBPQ_DEFAULTS = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 4, "tcp_user_timeout": 30_000}
_FORM = "expected postgresql://user@host:port/database?option=value"


@dataclass(frozen=True, slots=True)
class DatabaseUrl:
    location: str  # without passwords
    schema: str
    pool_size: int
    idle_s: int
    retry_s: int
    max_backlog_bytes: int
    parameters: dict[str, Any] = field(repr=False)  # for libpq

    @classmethod
    def parse(cls, url: str) -> DatabaseUrl:
        """Parses a URL into jjq's own options and libpq's parameters. Raises InvalidArgument.

        Errors never quote the URL, because the password in an invalid URL cannot be found and hidden.
        """
        credentials = url.partition("://")[2].rpartition("@")[0]
        if re.search("[/@?]", credentials) or not url.isprintable():
            raise InvalidArgument(
                "invalid database URL: percent-encode special characters in names and passwords "
                "(@ as %40, / as %2F, ? as %3F), or set PGPASSWORD"
            )
        address, _, query = url.partition("?")
        own_options = dict(_OWN_OPTIONS)
        libpq_options = []
        libpq_names = {default.keyword.decode() for default in psycopg.pq.Conninfo.get_defaults()} | {"ssl"}
        for option in filter(None, query.split("&")):
            name, _, value = option.partition("=")
            if name in own_options:
                own_options[name] = unquote(value)
            elif name in libpq_names:
                libpq_options.append(option)
            else:
                # The unknown name could be the rest of a password that contains an unescaped "&".
                shown_name = "" if "password" in query else f" {name!r}"
                raise InvalidArgument(
                    f"unknown option{shown_name} in the database URL; use libpq's, or {', '.join(own_options)}"
                )
        if not re.fullmatch(r"[a-z_][a-z0-9_]{0,62}", own_options["schema"]):
            raise InvalidArgument(f"invalid schema name {own_options['schema']!r}: use up to 63 of a-z, 0-9 and _")
        return cls(
            without_password(url),
            own_options["schema"],
            _parse_number(own_options, "pool_size", 1),
            _parse_number(own_options, "idle_s", 1),
            _parse_number(own_options, "retry_s", 0),
            parse_size(own_options["max_backlog_bytes"], "max_backlog_bytes"),
            _parse_libpq_parameters(f"{address}?{'&'.join(libpq_options)}"),
        )


def _parse_number(options: dict[str, str], name: str, minimum: int) -> int:
    return check_int(int(options[name]) if options[name].isdecimal() else options[name], name, minimum, 1800)


def _parse_libpq_parameters(url: str) -> dict[str, Any]:
    try:
        parameters = psycopg.conninfo.conninfo_to_dict(url)
    except psycopg.Error, UnicodeError:
        # Raise outside this handler, so that libpq's error, which quotes the URL, is not chained.
        parameters = None
    if parameters is None or not re.fullmatch(r"[\d,]*", str(parameters.get("port", ""))):
        raise InvalidArgument(f"invalid database URL: {_FORM}, with % written as %25")
    return {
        **_LIBPQ_DEFAULTS,
        "connect_timeout": os.getenv("PGCONNECT_TIMEOUT", "10"),
        "target_session_attrs": os.getenv("PGTARGETSESSIONATTRS", "primary"),
        "fallback_application_name": "jjq",
        **parameters,
        "client_encoding": "UTF8",
    }
