"""Ranged reads from Google Cloud Storage, through its JSON API.

pyarrow's GCS file starts a download of the whole object before its first read, and holds the GIL until the reply
begins. It does not reveal its access token, so these reads get theirs from google-auth.
"""

import os
import ssl
import threading
import time
import urllib.request
import warnings
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import pyarrow as pa
lazy import urllib3
lazy from urllib3.exceptions import HTTPError

from jjq.base.imports import hide_lazy_imports
from jjq.storage.bucket.request_pool import SLOTS

__dir__ = hide_lazy_imports(globals())

_SCOPE = "https://www.googleapis.com/auth/devstorage.read_only"
_TIMEOUT_S = 15.0
_PAUSES_S = (0.2, 1.0)  # between attempts, as many as the S3 client makes
_TRANSIENT_STATUSES = (408, 500, 502, 504)  # the caller waits out throttling


def range_reader(url: str) -> Callable[[str, int, int], pa.Buffer] | None:
    """Return a function `read(path, position, length)` that downloads a byte range of the object `bucket/name`.

    That function raises OSError. If google-auth or urllib3 is not installed, warn and return None.
    """
    url_parts = urlsplit(url)
    options = dict(parse_qsl(url_parts.query))
    endpoint = f"{options.get('scheme', 'https')}://{options.get('endpoint_override', 'storage.googleapis.com')}"
    emulator = os.getenv("CLOUD_STORAGE_EMULATOR_ENDPOINT") or os.getenv("CLOUD_STORAGE_TESTBENCH_ENDPOINT")
    try:
        # `authorize()` returns a request's authorization headers. Anonymous requests have none.
        authorize = dict if url_parts.username == "anonymous" or emulator else _default_credentials()
        pool = _create_pool(emulator or endpoint)
    except ImportError:
        advice = "run pip install 'google-auth[requests]'"
        warnings.warn(f"reads from Google Cloud Storage pause other threads; {advice}", RuntimeWarning, stacklevel=1)
        return None

    def read(path: str, position: int, length: int) -> pa.Buffer:
        if length == 0:
            return pa.py_buffer(b"")
        bucket, _, name = path.partition("/")
        address = f"{emulator or endpoint}/storage/v1/b/{bucket}/o/{quote(name, safe='')}?alt=media"
        headers = {"Range": f"bytes={position}-{position + length - 1}", **authorize()}
        return pa.py_buffer(_download(pool, address, headers))

    return read


def _create_pool(endpoint: str) -> urllib3.PoolManager:
    """Create a connection pool that uses the environment's proxy, if any. urllib3 comes with google-auth[requests]."""
    target = urlsplit(endpoint)
    tls = ssl.create_default_context() if target.scheme == "https" else None  # loads the certificates once
    # A redirect to another host drops the token. `_download` repeats failed requests.
    retries = urllib3.Retry(None, connect=0, read=0, other=0, redirect=5, respect_retry_after_header=False)
    options: dict[str, Any] = {"maxsize": SLOTS, "timeout": _TIMEOUT_S, "ssl_context": tls, "retries": retries}
    if not (proxy := urllib.request.getproxies().get(target.scheme)) or urllib.request.proxy_bypass(target.netloc):
        return urllib3.PoolManager(**options)
    address = urllib3.util.parse_url(proxy if "://" in proxy else f"http://{proxy}")
    login = urllib3.make_headers(proxy_basic_auth=address.auth and unquote(address.auth))
    return urllib3.ProxyManager(address._replace(auth=None).url, proxy_headers=login, **options)


def _download(pool: urllib3.PoolManager, address: str, headers: dict[str, str]) -> bytes:
    failure = ""
    for pause_s in (*_PAUSES_S, None):
        try:
            reply = pool.request("GET", address, headers=headers)
            if reply.status < 300:
                return reply.data
            failure = f"HTTP status {reply.status}"
            if reply.status not in _TRANSIENT_STATUSES:
                break
        except (OSError, HTTPError) as error:
            failure = f"NETWORK_CONNECTION: {error}"
        time.sleep(pause_s or 0)
    raise OSError(failure)


def _default_credentials() -> Callable[[], dict[str, str]]:
    """Return a function that gives the headers for a request. It finds the credentials on first use."""
    auth, errors, requests = (
        import_module(f"google.auth{suffix}") for suffix in ("", ".exceptions", ".transport.requests")
    )
    lock = threading.Lock()
    transport = requests.Request()
    find = cache(lambda: auth.default([_SCOPE])[0])

    def authorize() -> dict[str, str]:
        headers: dict[str, str] = {}
        try:
            with lock:
                credentials = find()
                if not credentials.valid:
                    credentials.refresh(transport)
                credentials.apply(headers)
        except errors.GoogleAuthError as error:
            raise OSError(f"ACCESS_DENIED: {error}") from None
        return headers

    return authorize
