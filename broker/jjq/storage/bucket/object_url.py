"""Object storage URLs: validation, and the pyarrow file system for each.

A URL is stored in the catalog and sent to Spark, so it may hold settings but never credentials.
"""

import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, parse_qsl, unquote, urlencode, urlsplit

lazy import pyarrow as pa
lazy from pyarrow import fs

from jjq.base.imports import hide_lazy_imports
from jjq.errors import InvalidArgument
from jjq.storage.bucket import aws, request_pool
from jjq.storage.bucket.s3_lock import S3_LOCK

__dir__ = hide_lazy_imports(globals())

_S3_FLAGS = ("allow_bucket_creation", "force_virtual_addressing")
_S3_TIMEOUTS = {"connect_timeout": 5.0, "request_timeout": 15.0}
_GCS = ("endpoint_override", "scheme", "location", "project_id", "retry_limit_seconds")
_AZURE = ("blob_storage_authority", "dfs_storage_authority", "enable_tls", "credential_kind", "client_id")
_HDFS = ("user", "replication", "buffer_size", "default_block_size", "kerb_ticket")
# Only listed options are accepted, because pyarrow treats unknown Azure options as a SAS token.
_OPTIONS = {
    "s3": ("endpoint_override", "scheme", "region", "role_arn", "tls_ca_file_path", *_S3_FLAGS, *_S3_TIMEOUTS),
    "gs": _GCS,
    "gcs": _GCS,
    "abfs": _AZURE,
    "abfss": _AZURE,
    "hdfs": _HDFS,
    "viewfs": _HDFS,
    "file": (),
}
_AZURE_HOST = re.compile(
    r"((?P<container>[^@]+)@)?(?P<account>[a-z0-9]+)(?P<zone>(\.z\d+|\.privatelink)?)\.(blob|dfs)\.(?P<domain>[^:@]+)"
)
_AZURE_SECRETS = {"AZURE_STORAGE_KEY": "account_key", "AZURE_STORAGE_SAS_TOKEN": "sas_token"}
_SECRETS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AZURE_CLIENT_SECRET", *_AZURE_SECRETS)
_CREDENTIALS_ADVICE = (
    "credentials belong in the provider's environment variables or files, such as AWS_SECRET_ACCESS_KEY"
)


def check_url(raw_url: object) -> str:
    """Return a URL or absolute path as a normalised URL. Errors do not repeat it, since it may hold a secret."""
    text = os.fspath(raw_url) if isinstance(raw_url, (str, os.PathLike)) else None
    invalid_url = InvalidArgument(
        f"object storage needs an absolute path or a URL such as s3://bucket/prefix (schemes: {', '.join(_OPTIONS)})"
    )
    if not isinstance(text, str) or not text.isprintable():
        raise invalid_url
    try:
        url = urlsplit(Path(text).as_uri() if text.startswith("/") else text)
    except ValueError:
        raise invalid_url from None
    options = dict(parse_qsl(url.query, keep_blank_values=True))
    # A secret key may contain a slash, which moves the "@" into the path.
    user, at_sign, _ = (url.netloc + url.path).rpartition("@")
    has_password = bool(at_sign) and ":" in user.partition("/")[0]
    has_access_key = url.scheme == "s3" and "@" in url.netloc
    if has_password or has_access_key or "@" in options.get("endpoint_override", ""):
        raise InvalidArgument(f"an object storage URL must not contain a key or password; {_CREDENTIALS_ADVICE}")
    is_local_path = not url.netloc and url.path.startswith("/")
    has_location = is_local_path if url.scheme == "file" else bool(url.netloc)
    if url.scheme not in _OPTIONS or url.fragment or not has_location:
        raise invalid_url
    if unknown_names := sorted(options.keys() - _OPTIONS[url.scheme]):
        known_names = ", ".join(_OPTIONS[url.scheme]) or "none"
        raise InvalidArgument(
            f"{url.scheme} URLs have no option {unknown_names[0]!r} (available: {known_names}); {_CREDENTIALS_ADVICE}"
        )
    if url.scheme == "s3":
        _s3_settings(options)
    query = f"?{url.query}" if url.query else ""
    return f"{url.scheme}://{url.netloc}{url.path.rstrip('/')}{query}"


def join(url: str, name: str) -> str:
    """Append a path component, keeping the options."""
    location, separator, options = url.partition("?")
    return f"{location}/{name}{separator}{options}"


def local_path(url: str) -> Path | None:
    """The directory of a file URL, or None for any other URL."""
    return Path(unquote(urlsplit(url).path)) if url.startswith("file:") else None


def without_secrets(text: str) -> str:
    """Mask credentials that a provider repeats in an error message."""
    for name in _SECRETS:
        if secret := os.environ.get(name):
            text = text.replace(secret, "***")
    return re.sub(r"\bsig=[^&\s'\"]+", "sig=***", text)  # Azure reorders the fields of a SAS token


def connect(url: str) -> tuple[Any, str]:
    """Return a new pyarrow file system and the URL's path in it. Never pickle it: that would include its keys."""
    url_parts = urlsplit(url)
    location = url.partition("?")[0]
    options = dict(parse_qsl(url_parts.query))
    if url_parts.scheme != "file" and pa.io_thread_count() < request_pool.WIDTH:
        pa.set_io_thread_count(request_pool.WIDTH)  # uploads run in this pool, which also limits S3 connections
    if url_parts.scheme == "s3":
        settings = _s3_settings_with_endpoint(options)
        if "region" not in settings and "endpoint_override" in settings:
            settings["region"] = aws.configured_region()
        elif "region" not in settings:
            with S3_LOCK:
                settings["region"] = fs.resolve_s3_region(url_parts.netloc)
        settings["allow_delayed_open"] = True  # uploads a small object in one request instead of three
        with S3_LOCK.exclusive():
            return fs.S3FileSystem(**settings), url_parts.netloc + unquote(url_parts.path)
    if url_parts.scheme in ("abfs", "abfss"):
        return _connect_azure(url_parts, options)
    if url_parts.scheme in ("gs", "gcs"):  # the default is to retry for 15 minutes
        url = f"{location}?{urlencode({'retry_limit_seconds': 15, **options})}"
    client, path = fs.FileSystem.from_uri(url)
    return client, path


def connect_below(url: str, region: str, directory: str) -> Any | None:
    """Return an S3 file system whose buckets are the subdirectories of `directory`, or None if that is impossible."""
    settings = _s3_settings_with_endpoint(dict(parse_qsl(urlsplit(url).query))) | {"region": region}
    if (endpoint := aws.endpoint_below(settings, directory)) is None:
        return None
    with S3_LOCK.exclusive():
        return fs.S3FileSystem(**settings | {"endpoint_override": endpoint, "force_virtual_addressing": False})


def _connect_azure(url_parts: SplitResult, options: dict[str, str]) -> tuple[Any, str]:
    location = f"{url_parts.scheme}://{url_parts.netloc}{url_parts.path}"
    if host := _AZURE_HOST.fullmatch(url_parts.netloc.lower()):
        # pyarrow understands `container@account` only with the public cloud's dfs host, so the real hosts are options.
        hosts = {f"{name}_storage_authority": f"{host['zone']}.{name}.{host['domain']}" for name in ("blob", "dfs")}
        container, _, path = f"{host['container'] or ''}{url_parts.path}".lstrip("/").partition("/")
        location = f"{url_parts.scheme}://{container}@{host['account']}.dfs.core.windows.net/{path}".rstrip("/")
        options = hosts | options
    secret = next((name for name in _AZURE_SECRETS if os.getenv(name)), None)
    if secret is None or options.keys() & {"credential_kind", "client_id"}:
        client, path = fs.FileSystem.from_uri(f"{location}?{urlencode(options)}".rstrip("?"))
        return client, path
    # pyarrow reads the secret neither from the environment nor from a URL. So let it parse the URL anonymously, take
    # the constructor's arguments from that file system's pickle state, and add the secret.
    anonymous_fs, path = fs.FileSystem.from_uri(f"{location}?{urlencode({**options, 'credential_kind': 'anonymous'})}")
    settings = {name: value for name, value in anonymous_fs.__reduce__()[1][0].items() if value}
    name, value = _AZURE_SECRETS[secret], os.environ[secret].strip()
    if name == "sas_token":  # pyarrow appends it to the account's URL, and Azure's tools print it without the "?"
        value = f"?{value.lstrip('?')}"
    return fs.AzureFileSystem(**settings, **{name: value}), path


def _s3_settings_with_endpoint(options: dict[str, str]) -> dict[str, Any]:
    endpoint = options.get("endpoint_override") or aws.configured_endpoint()
    return _s3_settings(options) | ({"endpoint_override": endpoint} if endpoint else {})


def _s3_settings(options: dict[str, str]) -> dict[str, Any]:
    settings: dict[str, Any] = {**_S3_TIMEOUTS, **options}
    for name, value in options.items():
        try:
            if name in _S3_FLAGS:
                settings[name] = {"true": True, "1": True, "false": False, "0": False}[value.lower()]
            elif name in _S3_TIMEOUTS:
                settings[name] = float(value)
        except KeyError, ValueError:
            expected = "true or false" if name in _S3_FLAGS else "a number of seconds"
            raise InvalidArgument(f"the URL option {name} must be {expected}, not {value!r}") from None
    if options.get("scheme", "https") not in ("http", "https"):
        raise InvalidArgument(f"the URL option scheme must be http or https, not {options['scheme']!r}")
    return settings
