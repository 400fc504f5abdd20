"""Recognises database URLs and loopback hosts, and removes passwords from text that may be shown."""

import ipaddress
import re
from typing import TypeGuard

_USER_PASSWORD = re.compile(r"(:/++[^:/]*+):.*", re.DOTALL)
_SECRET_OPTION = re.compile(
    r"(?<=[?&])((?>\w*pass(?!file))[\w%]*|\w*secret|scram_\w+_key)=.*?(&(?=\w+=)|\Z)", re.DOTALL | re.IGNORECASE
)
_URL_IN_TEXT = re.compile(r"""postgre[\w+]{0,20}:/([^@\n]{0,999}@)?\S*?(?=['"]?(\s|$))""", re.IGNORECASE)
_SETTINGS = (
    r"host(addr)?|server|data ?source|addr(ess)?|port|dbname|database|initial catalog|user( ?(id|name))?|uid|password|pwd"
    r"|passfile|service|ssl ?mode|driver|dsn|provider"
)
_QUOTES = r"""[\s'"]*"""
_CONNECTION_STRING = re.compile(
    rf"""{_QUOTES}(
        jdbc:\w+: | postgres(ql)?(\+\w+)?:/
        | (password|pwd)\s*=
        | (\w+:)?({_SETTINGS.replace(" ", "[ ]")})\s*=[^/]*[;\s]\w+\s*=
        | (\w+:)?\w[\w\ ]*=.*[;\s]({_SETTINGS.replace(" ", "[ ]")})\s*=
    )""",
    re.IGNORECASE | re.VERBOSE | re.DOTALL,
)
_PASSWORD_SETTING = re.compile(r"\b((?:ssl)?password|pwd)\s*=.*", re.IGNORECASE)  # quoting rules vary, so hide the rest


def is_connection_string(text: str) -> bool:
    """Whether text is a database address in a form that jjq does not take: libpq's keywords, ADO.NET, ODBC or JDBC."""
    return _CONNECTION_STRING.match(text[:4096]) is not None


def is_database_url(location: object) -> TypeGuard[str]:
    """Whether a store's location names a shared store."""
    return isinstance(location, str) and location.startswith(("postgresql://", "postgres://"))


def is_loopback(host: str) -> bool:
    """Whether a host is `localhost` or a loopback address such as 127.0.0.1."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"


def without_password(url: str) -> str:
    """Removes passwords from a URL, even a malformed one."""
    text, removals = _SECRET_OPTION.subn("", url)
    user, at_sign, host = (text.rstrip("?&") if removals else text).rpartition("@")  # a password may contain "@" or "/"
    return _USER_PASSWORD.sub(r"\1", user) + at_sign + host


def hide_passwords(message: str) -> str:
    """Hides the passwords of database URLs and connection strings, which a user may pass in the wrong place."""
    return _PASSWORD_SETTING.sub(r"\1=...", _URL_IN_TEXT.sub(lambda url: without_password(url[0]), message))
