"""Access to stores and their topics, through the cache of this process."""

import contextlib
import functools
import gc
import logging
import os
import re
import sys
import time
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from pyspark import TaskContext

import jjq
from jjq import (
    BrokerUnavailable,
    InvalidArgument,
    JjqError,
    PartitionOffsets,
    Store,
    StoreNotFound,
    Topic,
    TopicNotFound,
    TopicOffsets,
    TopicReader,
)
from jjq.base.backoff import Backoff
from jjq.base.clock import host
from jjq.scans.past import topic_to_read_at, version_of
from pyspark_jjq import store_cache, trust
from pyspark_jjq.options.boundaries import Instant
from pyspark_jjq.options.parse import BrokerUrl, SharedUrl
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.store_identity import file_identity, maintain_while_present, store_identity

log = logging.getLogger("jjq.spark")

# Spark does not retry a source's driver-side calls, so a transient disk error would end the query.
ATTEMPTS = 5
FIRST_PAUSE_S = 0.05

_ADDRESS = r"([\w.-]+|\[[\da-fA-F:.]+\]):[1-9]\d{2,4}"  # a shorter number is more likely part of a time or a name
# In a session with artifacts, a host (see Host.java) and Spark's own workers run in these temporary directories.
_ARTIFACTS = re.compile(r"/(jjq-artifacts-|userFiles-[\da-f-]{36}/)[\da-f-]{36}(/|$)")
_ADDRESSES = re.compile(rf"{_ADDRESS}(, *{_ADDRESS})*")


def open_store(path: str, *, create: bool = False) -> Store:
    """Return the cached store for a directory, SharedUrl or BrokerUrl, opening it on first use.

    Raises BrokerUnavailable, or StoreNotFound if the store is missing and `create` is false. See also `check_new_store`.
    """
    if isinstance(path, BrokerUrl):
        return _connect(path)
    if isinstance(path, SharedUrl):
        return _open_shared(path, create)
    key = os.path.abspath(path)
    identity = store_identity(path)  # a recreated directory is a different store
    cache_entry = store_cache.find(key)
    if cache_entry is not None and cache_entry.identity == identity and identity is not None:
        return cache_entry.store
    if (advice := _path_advice(path)) is not None:
        raise InvalidArgument(advice, option="path") if create else StoreNotFound(advice)
    # Driver-side processes live as long as the query, so they run maintenance. Tasks do not.
    store = jjq.open(path, create=create, maintenance=TaskContext.get() is None)
    maintain_while_present(store)  # Spark's workers outlive a temporary store
    if cache_entry is not None:
        store_cache.retire(key, cache_entry, close=True)
    return _cache_store(key, store_identity(path), store)


def has_store_id(path: str, store_id: str | None) -> bool:
    """Return whether a location has this store. A match with a cached shared store costs no round trip."""
    cache_entry = store_cache.find(path.full_url) if isinstance(path, SharedUrl) else None
    if cache_entry is not None and cache_entry.store.id == store_id:
        return True
    try:
        return open_store(path).id == store_id
    except StoreNotFound:
        return False


def _cache_store(key: Hashable, identity: object, store: Store) -> Store:
    cached_store = store_cache.add(key, identity, store)
    freeze_gc.cache_clear()  # opening a store imports its backend
    freeze_gc()
    return cached_store


def check_new_store(path: str) -> None:
    """Raise InvalidArgument if a write must not create a store here."""
    if not isinstance(path, BrokerUrl | SharedUrl) and (advice := _path_advice(path)) is not None:
        raise InvalidArgument(advice, option="path")


def starts_among_artifacts(path: str) -> bool:
    """Whether a path is in the session's temporary artifacts, or is relative to them like `../store`."""
    if isinstance(path, BrokerUrl | SharedUrl):
        return False
    return _ARTIFACTS.search(str(Path(path).absolute())) is not None  # unlike abspath, this keeps ".."


def _path_advice(path: str) -> str | None:
    """Return an error message if the path of a missing store is probably a mistake, and otherwise None.

    Such a path is in the session's temporary folder, or looks like Kafka's bootstrap servers.
    """
    if starts_among_artifacts(path) and store_identity(path) is None:
        return f"the path {path!r} starts in the temporary folder of the session's artifacts; use an absolute path"
    directory, name = os.path.split(os.path.abspath(path))  # a catalog's path is already absolute
    if not _ADDRESSES.fullmatch(name) or directory != os.getcwd() or os.path.exists(path):  # best effort
        return None
    addresses = re.sub(r":909\d(?=,|$)", ":4750", name.replace(" ", ""))
    return (
        f'the path {name!r} looks like an address, and no directory has that name; for a broker, use "jjq://{addresses}", '
        "with its Flight port rather than its Kafka port. For a local store of that name, create the directory first"
    )


@functools.cache
def freeze_gc() -> None:
    """Exempt long-lived objects from the collection that Spark runs after each task, which outlasts a small task."""
    main_spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    if main_spec is not None and main_spec.name == "pyspark.daemon":
        gc.collect()
        gc.freeze()


@dataclass(frozen=True, slots=True)
class DriverPath:
    """The driver's view of a store path, identified by its innermost existing directory.

    Tasks compare it with their own view. On another machine, the same path would open or create a different store.
    """

    path: str
    directory: str
    identity: tuple[str, int, int] | None

    @classmethod
    def of(cls, path: str) -> DriverPath | None:
        """Identify `path`. Return None for a URL."""
        if isinstance(path, BrokerUrl | SharedUrl):
            return None
        absolute_path = directory = os.path.abspath(path)
        while (identity := file_identity(directory)) is None and directory != os.path.dirname(directory):
            directory = os.path.dirname(directory)
        return cls(absolute_path, directory, identity)

    def check_visible(self, path: str) -> None:
        """Raise StoreNotFound if `path` leads to a different directory in this process."""
        if os.path.abspath(path) != self.path or file_identity(self.directory) != self.identity:
            raise not_visible_error(path)


def not_visible_error(path: str) -> StoreNotFound:
    return StoreNotFound(
        f"a task on {host()} does not see {os.path.abspath(path)} as the driver does: it runs on another "
        'machine, in a container or in another working directory, or the disk was removed. Run executors on the store\'s machine and use an absolute path, or run `jjq serve` and set .option("broker", "jjq://host:4750")'
    )


def polled_store(path: str) -> Store:
    """Return the cached store, or open it. This skips the request that checks if a shared store was replaced."""
    cache_entry = store_cache.find(path.full_url) if isinstance(path, SharedUrl) else None
    return open_store(path) if cache_entry is None else cache_entry.store


def _open_shared(url: SharedUrl, create: bool) -> Store:
    """Return the cached shared store, or open it if it is not cached or fails its probe for good."""
    key = url.full_url
    if (cache_entry := store_cache.find(key)) is not None:
        store = cache_entry.store
        try:
            store.engine.probe()
            return store
        except JjqError as error:
            if error.retryable:  # the store's calls wait for the server
                return store
            store_cache.retire(key, cache_entry, close=True)
    # A worker needs the database only for moments, so it gives up its one connection when that is idle.
    in_task = TaskContext.get() is not None
    limits = f"{'&' if '?' in url.full_url else '?'}pool_size=1&idle_s=1" if in_task else ""
    store = jjq.open(url.full_url + limits, data=url.data, create=create, maintenance=not in_task)
    return _cache_store(key, None, store)


def _connect(broker: BrokerUrl) -> Store:
    """Return the cached connection to a broker, or connect if there is none or the TLS files have changed."""
    access = broker.access
    file_versions = tuple(_file_version(path) for path in (access.tls_ca, access.tls_cert, access.tls_key) if path)
    cache_entry = store_cache.find(_connection_key(broker))
    if cache_entry is not None and cache_entry.identity == file_versions:
        return cache_entry.store
    authorities = trust.read_authorities(access.tls_ca)
    try:
        store = _new_connection(broker, access.tls_ca)
    except JjqError:  # while certificates are being renewed, the files and the broker may not match
        interim_store = _interim_connection(broker, cache_entry, file_versions, authorities)
        if interim_store is None:
            raise
        _warn_of_unusable_files(str(broker), file_versions)
        return interim_store
    trust.remember(broker, access.tls_ca, authorities)
    return _cache_connection(broker, cache_entry, file_versions, store)


def _interim_connection(
    broker: BrokerUrl, cache_entry: store_cache.CacheEntry | None, file_versions: Hashable, authorities: bytes
) -> Store | None:
    """Return a connection to use while the changed TLS files do not work, or None if there is none.

    If possible, the connection trusts both the old and the new certificate authorities, so that it still works once the
    broker has its new certificate. Otherwise, the cached connection is kept.
    """
    identity = ("interim", file_versions)
    if cache_entry is not None and cache_entry.identity == identity:
        return cache_entry.store
    old_authorities = broker.authorities
    if not old_authorities and cache_entry is not None:
        old_authorities = trust.last_working_authorities(broker, broker.access.tls_ca)
    if old_authorities and old_authorities != authorities:
        with contextlib.suppress(JjqError, OSError), trust.combined_file(old_authorities, authorities) as ca_file:
            return _cache_connection(broker, cache_entry, identity, _new_connection(broker, ca_file))
    if cache_entry is None:
        return None
    cache_entry.identity = identity
    return cache_entry.store


def _new_connection(broker: BrokerUrl, tls_ca: str | None) -> Store:
    access = broker.access
    store = jjq.connect(
        broker,
        token=access.token,
        tls_ca=tls_ca,
        tls_cert=access.tls_cert,
        tls_key=access.tls_key,
        retry_s=access.retry_s,
    )
    if access.direct_cold_reads:
        store.see_cold_store()
    if access.files is not None:
        store.see_files(access.files)
    return store


def _cache_connection(
    broker: BrokerUrl, old_entry: store_cache.CacheEntry | None, identity: object, store: Store
) -> Store:
    key = _connection_key(broker)
    if old_entry is not None:
        store_cache.retire(key, old_entry, close=False)
    return _cache_store(key, identity, store)


def _connection_key(broker: BrokerUrl) -> Hashable:
    """Return a cache key that includes the credentials, so that one token never uses another's connection."""
    return str(broker), broker.access


def _file_version(path: str) -> tuple[int, int, int] | None:
    try:
        file_stat = os.stat(path)
    except OSError, ValueError:  # connecting reports it
        return None
    return file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns


@functools.lru_cache(16)
def _warn_of_unusable_files(broker: str, file_versions: Hashable) -> None:
    log.warning("cannot connect to %s with the changed TLS files; using the earlier ones until they work", broker)


def open_topics(path: str, selection: Selection) -> list[Topic]:
    """Return the selected topics in the order given, or sorted by name for a pattern. Raises TopicNotFound."""
    store = open_store(path)
    if selection.version is not None:
        return [version_of(store.topic(name), selection.version).topic for name in selection.names]
    if selection.pattern is None:
        selected_topics = [store.topic(name) for name in selection.names]
    else:
        topics = store.topics()
        selected_topics = [topic for topic in topics if selection.selects(topic.name)]
        if not selected_topics:
            selection.check_no_glob([topic.name for topic in topics])
    if selection.ending_time is None:
        return selected_topics
    end_us = Instant(selection.ending_time).at_us(store.backend.now_us())
    is_pattern = selection.pattern is not None  # a pattern may match topics that were created later
    return [topic_to_read_at(topic, end_us - 1, may_be_newer=is_pattern) for topic in selected_topics]


@dataclass(frozen=True, slots=True)
class TopicView:
    """A snapshot of the offsets of a topic's selected partitions, with the reader that plans them."""

    id: str
    name: str
    offsets: Mapping[int, PartitionOffsets]
    reader: TopicReader


def pinned_topic(path: str, topic_id: str) -> Topic:
    """Return a handle that can read the topic even if it has been replaced. Raises TopicDeleted."""
    return open_store(path).topic_by_id(topic_id).pinned()


def view_of(topic: Topic, offsets: Iterable[PartitionOffsets]) -> TopicView:
    return TopicView(topic.id, topic.name, {bounds.partition: bounds for bounds in offsets}, topic.reader)


def fetch_views(path: str, selection: Selection, *, must_exist: bool = False) -> dict[str, TopicView]:
    """Fetch the selected topics' views in one request. With `must_exist`, a missing topic raises TopicNotFound."""
    if selection.version is not None:
        [name] = selection.names
        version = version_of(open_store(path).topic(name), selection.version)
        return {
            name: view_of(version.topic, (version.offsets[p] for p in selection.partitions(name, len(version.offsets))))
        }
    if selection.ending_time is not None:
        tables = ((topic, topic.offsets()) for topic in map(Topic.pinned, open_topics(path, selection)))
        return {
            topic.name: view_of(topic, (offsets[p] for p in selection.partitions(topic.name, len(offsets))))
            for topic, offsets in tables
        }
    store, offsets = _fetch_offsets(path, selection)
    for name in selection.names:
        if must_exist and name not in offsets:
            store.topic(name)  # raises TopicNotFound
    return {
        name: _build_view(store, topic, selection.partitions(name, len(topic.partitions)))
        for name, topic in offsets.items()
    }


def _fetch_offsets(path: str, selection: Selection) -> tuple[Store, dict[str, TopicOffsets]]:
    """Return the current store at a path, and the offsets of its selected topics by name."""

    def read_offsets(store: Store) -> dict[str, TopicOffsets]:
        return (
            store.offsets(selection.names) if selection.pattern is None else store.offsets(matching=selection.selects)
        )

    if not isinstance(path, SharedUrl):
        store = open_store(path)
        return store, read_offsets(store)
    # A shared store may have been replaced, but `open_store` needs a request to check that. Skip the check if the store
    # has only topics that the last poll saw.
    cached_store = polled_store(path)
    key = (selection.names, selection.pattern)
    cache_entry = store_cache.find(path.full_url)
    polled_ids = cache_entry.polled_ids if cache_entry else {}
    try:
        offsets = read_offsets(cached_store)
        ids = {topic.id for topic in offsets.values()}
        if ids <= polled_ids.get(key, set()):
            return cached_store, offsets
    except JjqError:
        store = open_store(path)
        if store is cached_store:
            raise
        return store, read_offsets(store)
    store = open_store(path)
    polled_ids[key] = ids
    if store is not cached_store:
        offsets = read_offsets(store)
    return store, offsets


def fetch_views_by_name(path: str, names: Sequence[str]) -> dict[str, TopicView]:
    """Fetch the views of the named topics that exist, with all their partitions."""
    store = open_store(path)
    return {
        name: _build_view(store, topic, range(len(topic.partitions))) for name, topic in store.offsets(names).items()
    }


def _build_view(store: Store, topic: TopicOffsets, partitions: Iterable[int]) -> TopicView:
    offsets = {p: topic.partitions[p] for p in partitions}
    return TopicView(topic.id, topic.name, offsets, store.reader(topic.id, topic.name))


# A reader keeps two files open per planned partition. That speeds up the next plan, but with many partitions it would
# exhaust file descriptors.
MAX_OPEN_PARTITIONS = 64


def release_readers(views: Iterable[TopicView]) -> None:
    """Close the readers' files if they cover more than MAX_OPEN_PARTITIONS partitions."""
    views_by_id = {view.id: view for view in views}
    if sum(len(view.offsets) for view in views_by_id.values()) > MAX_OPEN_PARTITIONS:
        for view in views_by_id.values():
            view.reader.close()


def find_topic(store: Store, name: str) -> Topic | None:
    """Return the topic, or None if it does not exist."""
    try:
        return store.topic(name)
    except TopicNotFound:
        return None


def with_retries[Result](call: Callable[[], Result]) -> Result:
    """Return `call()`, retrying retryable errors for about a second."""
    backoff = Backoff(FIRST_PAUSE_S, 1.0)
    for _ in range(ATTEMPTS - 1):
        try:
            return call()
        except JjqError as error:
            # The client has already retried an unreachable broker.
            if not error.retryable or isinstance(error, BrokerUnavailable):
                raise
            time.sleep(backoff.next())
    return call()
