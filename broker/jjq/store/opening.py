"""`jjq.open` and `jjq.connect`, which return an embedded and a remote store."""

import os
from collections.abc import Callable
from datetime import timedelta

from jjq.backends import connect_client
from jjq.base.checks import check_bool, to_seconds
from jjq.base.suggestions import with_keyword_suggestions
from jjq.config import HOT_BYTES
from jjq.store.handle import Store


@with_keyword_suggestions("jjq.open")
def open_store(
    path: str | os.PathLike[str],
    *,
    create: bool = True,
    read_only: bool | None = None,
    maintenance: bool = True,
    hot_bytes: int = HOT_BYTES,
    create_topics: bool = True,
    data: str | os.PathLike[str] | None = None,
) -> Store:
    """Opens the store in a directory, creating it unless `create` is false.

    Many processes on one machine may have it open. `read_only=None` follows the directory's permissions. With
    `maintenance`, this process shares the background work of rolling, compacting and expiring segments. `hot_bytes`
    limits the cache of segments near subscribers. With `create_topics`, a producer, a new channel or `publish` creates
    a missing topic.

    A `postgresql://` URL opens a shared store, which many machines may use. Creating one needs `data`, the object
    storage URL for its files.

    Raises StoreNotFound, StoreFormat (not a store, or a newer format) or StoreError.
    """
    check_bool(create, "create")
    check_bool(maintenance, "maintenance")
    check_bool(create_topics, "create_topics")
    if read_only is not None:
        check_bool(read_only, "read_only")
    store = Store(path, create=create, read_only=read_only, hot_bytes=hot_bytes, create_topics=create_topics, data=data)
    if maintenance and not store.read_only:
        store.begin_maintenance()
    return store


@with_keyword_suggestions("jjq.connect")
def connect(
    url: str,
    *,
    token: str | None = None,
    tls_ca: str | os.PathLike[str] | None = None,
    tls_cert: str | os.PathLike[str] | None = None,
    tls_key: str | os.PathLike[str] | None = None,
    retry_s: float | timedelta = 30.0,
    on_state: Callable[[str], object] | None = None,
) -> Store:
    """Connects to a broker at `jjq://host:port` or `jjq+tls://host:port`. The store works like one from `jjq.open`.

    For a shared store, list several brokers as `jjq://a:4750,b:4750`. The client discovers the others and fails over.

    After losing the connection, a call retries with backoff for `retry_s` seconds and then raises BrokerUnavailable.
    `on_state` is called with `connected`, `reconnecting` or `closed`, from any thread. `tls_ca` is a PEM file of
    certificates to trust instead of the system's; `tls_cert` and `tls_key` identify the client.

    Raises InvalidArgument, BrokerUnavailable or Unauthorized.
    """
    client = connect_client(
        url,
        token=token,
        tls_ca=tls_ca,
        tls_cert=tls_cert,
        tls_key=tls_key,
        retry_s=to_seconds(retry_s),
        on_state=on_state,
    )
    store = Store.__new__(Store)._attach(client)  # the public constructor opens a directory
    store.url = store.location
    return store
