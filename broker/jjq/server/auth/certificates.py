"""TLS certificate validation and reloading. Flight cannot reload: gRPC reads its certificate once, at startup."""

import asyncio
import logging
import os
import re
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

from jjq.errors import InvalidArgument, JjqError
from jjq.server.settings import ServerSettings
from jjq.system import files

_POLL_S = 1.0
_EXPIRY_WARNING = timedelta(days=14)
_HAS_PASSWORD = "the key has a password"  # noqa: S105 - an error message
_PEM_CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)
_DER_VERSION_TAG = 0xA0
_DER_UTC_TIME_TAG = 0x17

log = logging.getLogger("jjq.server")


def tls_context(settings: ServerSettings) -> ssl.SSLContext | None:
    """Return the server context, or None without TLS. Raises InvalidArgument naming any unusable file."""
    if settings.tls_cert is None or settings.tls_key is None:
        return None
    for name in ("tls_cert", "tls_key", "tls_client_ca"):
        if (path := getattr(settings, name)) is not None:
            _check_file(name, path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Accept the client certificates that Flight accepts. An authority with openssl's defaults fails the strict checks.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    try:
        context.load_cert_chain(settings.tls_cert, settings.tls_key, password=_refuse_password)
    except (ssl.SSLError, ValueError) as error:
        raise InvalidArgument(_describe_error(settings.tls_cert, settings.tls_key, error)) from error
    try:
        if settings.tls_client_ca is not None:
            context.load_verify_locations(settings.tls_client_ca)
            context.verify_mode = ssl.CERT_REQUIRED
    except ssl.SSLError as error:
        raise InvalidArgument(f"{settings.tls_client_ca} contains no PEM certificates: {error}") from error
    return context


def _refuse_password() -> str:
    raise ValueError(_HAS_PASSWORD)


def _check_file(name: str, path: Path) -> None:
    """Check that a file is readable and has the expected PEM header."""
    try:
        content = files.read(path)
    except OSError as error:
        raise InvalidArgument(
            f"{name} {path} cannot be read: {error.strerror or error}; check the path and its permissions"
        ) from error
    label = "PRIVATE KEY" if name == "tls_key" else "CERTIFICATE"
    if f"{label}-----".encode() not in content:
        raise InvalidArgument(f"{name} {path} is not a PEM {label.lower()}: missing -----BEGIN {label}-----")


def _describe_error(cert: Path, key: Path, error: Exception) -> str:
    if isinstance(error, ssl.SSLError) and error.reason == "KEY_VALUES_MISMATCH":
        return (
            f"the key in {key} does not match the certificate in {cert}; use the matching key, and put the "
            "broker's certificate first in the chain"
        )
    if str(error) == _HAS_PASSWORD:
        return f"the key in {key} has a password; remove it with openssl pkey -in {key} -out FILE"
    return f"{cert} and {key} are not a valid PEM certificate and key: {error}"


def warn_if_expiring(settings: ServerSettings, now: datetime | None = None) -> None:
    """Warn if the certificate is not yet valid, has expired or expires soon."""
    path = settings.tls_cert
    validity = None if path is None else _read_validity(path)
    if validity is None:
        return
    (start, expiry) = validity
    now = now or datetime.now(UTC)
    if now < start:
        log.warning("the certificate in %s is not valid until %s; clients will reject it", path, start)
    elif expiry <= now:
        log.warning("the certificate in %s expired at %s; clients will reject it until it is replaced", path, expiry)
    elif expiry <= now + _EXPIRY_WARNING:
        log.warning("the certificate in %s expires at %s; replace it, and restart the broker for Flight", path, expiry)


def _read_validity(cert: Path) -> tuple[datetime, datetime] | None:
    """Parse the first certificate's validity period, which `ssl` exposes only for trusted certificates."""
    try:
        match = _PEM_CERTIFICATE.search(cert.read_bytes())
        if match is None:
            return None
        # Each field is a (tag, content) pair. A certificate's first field contains its signed fields, which RFC 5280
        # orders as optional version, serial number, algorithm, issuer, validity.
        certificate_fields = _split_der(_split_der(ssl.PEM_cert_to_DER_cert(match.group().decode()))[0][1])
        signed_fields = _split_der(certificate_fields[0][1])
        validity_index = 4 if signed_fields[0][0] == _DER_VERSION_TAG else 3
        start, expiry = _split_der(signed_fields[validity_index][1])
        return _parse_time(*start), _parse_time(*expiry)
    except OSError, ValueError, IndexError:
        return None


def _split_der(data: bytes) -> list[tuple[int, bytes]]:
    """Split DER data into (tag, content) pairs."""
    elements = []
    position = 0
    while position < len(data):
        length = data[position + 1]
        start = position + 2
        if length > 127:  # long form: the low bits count the length bytes
            start += length - 128
            length = int.from_bytes(data[position + 2 : start], "big")
        elements.append((data[position], data[start : start + length]))
        position = start + length
    return elements


def _parse_time(tag: int, text: bytes) -> datetime:
    year = "%y" if tag == _DER_UTC_TIME_TAG else "%Y"
    return datetime.strptime(text.decode("ascii"), f"{year}%m%d%H%M%SZ").replace(tzinfo=UTC)


async def reload_certificates(context: ssl.SSLContext, settings: ServerSettings) -> None:
    """Reload the certificate whenever its files change. Unusable files are logged once and ignored."""
    assert settings.tls_cert is not None
    assert settings.tls_key is not None
    loaded_signature = signature = _file_signature(settings)
    while True:
        await asyncio.sleep(_POLL_S)
        previous_signature = signature
        signature = _file_signature(settings)
        # Reload only when the certificate and key files have changed, and have then stayed the same for one poll.
        if signature == loaded_signature or signature != previous_signature:
            continue
        loaded_signature = signature
        try:
            # Try a scratch context first: a failed load would leave the live one without a key.
            tls_context(settings)
            context.load_cert_chain(settings.tls_cert, settings.tls_key)
        except (JjqError, OSError) as error:
            log.error("cannot use the new certificate; keeping the previous one: %s", error)  # noqa: TRY400
        else:
            warn_if_expiring(settings)
            log.info("certificate reloaded for new connections; Flight uses it after a restart")


def _file_signature(settings: ServerSettings) -> object:
    """Return a value that changes whenever either file does."""
    try:
        stats = [os.stat(path) for path in (settings.tls_cert, settings.tls_key) if path is not None]
    except OSError:
        return None
    return [(stat.st_ino, stat.st_mtime_ns, stat.st_size) for stat in stats]
