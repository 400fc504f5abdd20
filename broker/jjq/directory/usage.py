"""Measures the disk space of a store directory, as `du` does, and divides it by purpose.

A directory is listed again only after it has changed, and a finished file is measured once. A repeated measurement
therefore costs a `stat` for each directory and for each file that may still grow.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from jjq.catalog.base import Catalog
from jjq.catalog.garbage import segment_keys
from jjq.directory import layout
from jjq.model import is_hidden
from jjq.storage.space import Usage

_BLOCK_BYTES = 512  # the unit of `st_blocks`
_TICK_NS = 50_000_000  # changes that are closer together may give a directory the same modification time
_FORGET_S = 600.0  # everything is measured again after this long, in case a file system's clock is coarser
_MANY_DIRECTORIES = 1000  # with more, a measurement is reused for `_REUSE_FACTOR` times the CPU time that it took
_REUSE_FACTOR = 20


class _File(NamedTuple):
    """Hard links to one file are equal, so a set counts them once."""

    device: int
    inode: int
    bytes: int

    @classmethod
    def of(cls, status: os.stat_result) -> _File:
        return cls(status.st_dev, status.st_ino, status.st_blocks * _BLOCK_BYTES)


@dataclass
class _Listing:
    modified_ns: int | None = None  # of the directory, or None if that might not show the next change
    finished_files: dict[str, _File] = field(default_factory=dict)
    growing_names: list[str] = field(default_factory=list)
    directories: list[str] = field(default_factory=list)


class DiskUsage:
    """Measures one store. Thread-safe, because a listing never changes once it is shared."""

    def __init__(self, root: Path, catalog: Catalog) -> None:
        self._root = root
        self._catalog = catalog
        self._listings: dict[str, _Listing] = {}  # by the directory's key
        self._forget_at = 0.0
        self._last_usage: Usage | None = None
        self._reuse_until = 0.0

    def measure(self) -> Usage:
        """Return the store's disk usage. A store with many directories reuses a recent result, to limit CPU time."""
        if self._last_usage is not None and time.monotonic() < self._reuse_until:
            return self._last_usage
        if time.monotonic() >= self._forget_at:
            self._listings = {}
            self._forget_at = time.monotonic() + _FORGET_S
        started_at = time.thread_time()
        listings: dict[str, _Listing] = {}
        directories = dict(self._visit("", listings))
        self._listings = listings
        self._last_usage = self._divide_by_purpose(directories)
        cost = time.thread_time() - started_at
        if len(listings) > _MANY_DIRECTORIES:
            self._reuse_until = time.monotonic() + cost * _REUSE_FACTOR
        return self._last_usage

    def _visit(self, key: str, listings: dict[str, _Listing]) -> Iterator[tuple[str, dict[str, _File]]]:
        """Yield the key and files of a directory and of each one below it, and add their listings to `listings`."""
        path = f"{self._root}/{key}"
        listing = self._listings.get(key) or _Listing()
        try:
            status = os.stat(path)
            if status.st_mtime_ns != listing.modified_ns:
                listing = _list_directory(path, key, status.st_mtime_ns, listing)
        except OSError:  # it was just removed, or belongs to another user
            return
        listings[key] = listing
        files = listing.finished_files | {".": _File.of(status)}
        for name in listing.growing_names:
            with contextlib.suppress(OSError):
                files[name] = _File.of(os.lstat(f"{path}/{name}"))
        yield key, files
        for child in listing.directories:
            yield from self._visit(child, listings)

    def _divide_by_purpose(self, directories: dict[str, dict[str, _File]]) -> Usage:
        """Sum the files' sizes by purpose. `directories` has each directory's files by name, and is modified."""
        names = dict(self._catalog.driver.rows("topic_names_by_id"))
        visible_ids = {topic_id for topic_id, name in names.items() if not is_hidden(name)}
        garbage = set(self._catalog.garbage())
        files_by_purpose: dict[str, set[_File]] = {purpose: set() for purpose in Usage._fields}

        def assign(key: str, purpose: str) -> None:
            directory, _, name = key.rpartition("/")
            if name in directories.get(directory, ()):
                files_by_purpose[purpose].add(directories[directory].pop(name))

        def purpose_of(directory: str) -> str:
            topic = layout.TOPIC_PATH.match(directory)
            if topic is None:
                return "records_bytes" if directory.startswith(layout.OBJECTS) else "other_bytes"
            if topic["topic"] in visible_ids:
                return "records_bytes"
            if topic["topic"] in names:
                return "replaced_bytes"
            return "obsolete_bytes" if topic.group() in garbage else "other_bytes"

        for key in garbage:
            assign(key, "obsolete_bytes")
        for snapshot, _ in self._catalog.snapshots.all():
            if snapshot.topic_id in visible_ids:
                for key in segment_keys(snapshot.topic_id, snapshot.partition, [snapshot.file]):
                    assign(key, "snapshot_bytes")
        for key, remaining_files in directories.items():
            files_by_purpose[purpose_of(key)].update(remaining_files.values())
        counted_files: set[_File] = set()
        sizes = {}
        # A file with several links counts for the first of its purposes.
        for purpose, files in files_by_purpose.items():
            sizes[purpose] = sum(file.bytes for file in files - counted_files)
            counted_files |= files
        return Usage(**sizes)


def _list_directory(path: str, key: str, modified_ns: int, old_listing: _Listing) -> _Listing:
    """List a directory as subdirectories, finished files and growing files, reusing the sizes in `old_listing`."""
    listing = _Listing()
    # Do not trust a very recent modification time, because another change could still get the same time.
    if time.time_ns() - modified_ns > _TICK_NS:
        listing.modified_ns = modified_ns
    with os.scandir(path) as scan:
        entries = {entry.name: entry for entry in scan}
    for name, entry in entries.items():
        child = f"{key}/{name}".removeprefix("/")
        known_file = old_listing.finished_files.get(name)
        with contextlib.suppress(OSError):  # it was just removed
            if known_file is not None and known_file.inode == entry.inode():
                listing.finished_files[name] = known_file
            elif entry.is_dir() and (not entry.is_symlink() or layout.may_be_linked(child)):  # best effort
                listing.directories.append(child)
            elif _is_finished(child, entry, entries):
                listing.finished_files[name] = _File.of(entry.stat(follow_symlinks=False))
            else:
                listing.growing_names.append(name)
    return listing


def _is_finished(key: str, entry: os.DirEntry[str], siblings: dict[str, os.DirEntry[str]]) -> bool:
    """Whether a file can no longer grow."""
    if key.endswith(layout.SEALED):
        # Its marker is written first. Once the file is complete, the marker is removed or replaced.
        json_file = siblings.get(entry.name.removesuffix(layout.SEALED) + layout.JSON)
        return json_file is None or json_file.stat().st_mtime_ns > entry.stat().st_mtime_ns
    if key.endswith(layout.JSON):
        return entry.stat().st_size > 0
    return layout.OBJECT_PATH.fullmatch(key) is not None
