"""Access to the files of a Delta table, on a disk or in a bucket."""

import json
import os
import re
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

import pyarrow as pa

from jjq.errors import InvalidArgument

LOG = "_delta_log"
_MAX_CONCURRENT_READS = 8


class TableFolder(Protocol):
    """The folder of a Delta table.

    `name` is for messages, and `uri` and `options` are for `deltalake`. Paths are relative to the table.
    """

    name: str
    uri: str
    options: dict[str, str]

    def open(self, path: str) -> pa.NativeFile: ...

    def log_entries(self) -> set[str]:
        """Return the names in the log's folder."""

    def describe(self, error: Exception) -> str:
        """Return an error's text on one line and without credentials."""


class LocalFolder:
    def __init__(self, folder: Path) -> None:
        self._folder = folder.resolve()
        check_path(self._folder.as_posix())
        self.name = str(folder)
        self.uri = self._folder.as_uri()
        self.options: dict[str, str] = {}

    def open(self, path: str) -> pa.NativeFile:
        """Open a file. The log of a shallow clone names its files by their URLs."""
        return pa.OSFile(str(self._folder / re.sub("^file:/+", "/", path)))

    def log_entries(self) -> set[str]:
        return set(os.listdir(self._folder / LOG))

    def describe(self, error: Exception) -> str:
        return " ".join(str(error).split())


def check_path(path: str) -> None:
    """Refuse a path that `deltalake` would parse as a URL again, and so take for another folder."""
    if match := re.search(r"%[0-9a-fA-F]{2}|[#?\\]", path):
        raise InvalidArgument(f"the path of a Delta table cannot contain {match[0]!r}, as {path} does; rename it")


def commit_versions(log_entries: Iterable[str]) -> list[int]:
    """Return the versions whose commits are still in the log, oldest first."""
    return sorted(int(name.removesuffix(".json")) for name in log_entries if re.fullmatch(r"\d{20}\.json", name))


def read_actions(folder: TableFolder, version: int) -> dict[str, list[Any]]:
    """Return a commit's actions by their kind, such as `add` or `commitInfo`."""
    with folder.open(f"{LOG}/{version:020}.json") as file:
        text = file.read().decode()
    actions: dict[str, list[Any]] = {}
    decoder = json.JSONDecoder()
    start = text.find("{")
    while start >= 0:  # an action may take several lines
        entry, end = decoder.raw_decode(text, start)
        for kind, action in entry.items():
            if action is not None:
                actions.setdefault(kind, []).append(action)
        start = text.find("{", end)
    return actions


def read_ahead[Item, Result](read: Callable[[Item], Result], items: Iterable[Item]) -> Generator[Result]:
    """Yield `read(item)` for each item in order, reading ahead in threads.

    The number of concurrent reads grows gradually, so that little is wasted if the caller stops early.
    """
    pending_reads: deque[Future[Result]] = deque()
    concurrency = 1
    with ThreadPoolExecutor(_MAX_CONCURRENT_READS) as pool:
        for item in items:
            pending_reads.append(pool.submit(read, item))
            if len(pending_reads) >= concurrency:
                yield pending_reads.popleft().result()
                concurrency = min(concurrency + 1, _MAX_CONCURRENT_READS)
        while pending_reads:
            yield pending_reads.popleft().result()
