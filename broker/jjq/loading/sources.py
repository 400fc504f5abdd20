"""Finds input files, recognises their format and reads their decompressed bytes."""

import contextlib
import io
import os
import re
import select
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any
from urllib.parse import unquote
lazy import lzma

import pyarrow as pa

from jjq.base import filesystem
from jjq.loading.delta import DeltaInput
from jjq.loading.delta_folder import LocalFolder, TableFolder
from jjq.loading.options import InputError, ReadOptions

type Notify = Callable[[str], None]

FORMAT_BY_SUFFIX = {
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    **dict.fromkeys((".json", ".jsonl", ".ndjson"), "json"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".arrow", ".arrows", ".feather", ".ipc"), "arrow"),
}
_COMPRESSED_SUFFIXES = (".gz", ".gzip", ".zst", ".zstd", ".bz2", ".xz")
_COMPRESSION = re.compile(
    rb"(?P<gzip>\x1f\x8b\x08)|(?P<zstd>\x28\xb5\x2f\xfd|\x50\x2a\x4d\x18)|(?P<bz2>BZh[1-9](?:1AY&SY|\x17rE8P))"
    rb"|(?P<xz>\xfd7zXZ\0)|(?P<archive>PK\x03\x04|\xd0\xcf\x11\xe0)"
)
# Such directories keep deleted and rewritten rows in their files.
_MANAGED_DIRECTORY_MARKERS = {"jjq.json": "a jjq store", "_delta_log": "a Delta table", ".hoodie": "a Hudi table"}
_ICEBERG_METADATA = re.compile(r"(v\d+|\d+-[0-9a-f-]{36})(\.gz)?\.metadata\.json(\.gz)?")


@dataclass(frozen=True)
class InputFile:
    """A file, or standard input if `path` is None. `partitions` holds the values of NAME=VALUE directories."""

    path: Path | None
    partitions: dict[str, str | None] = field(default_factory=dict)
    delta: DeltaInput | None = None  # if `path` stands for a Delta table

    @classmethod
    def in_directory(cls, directory: Path, path: Path) -> InputFile:
        pairs = (folder.split("=", 1) for folder in path.parent.relative_to(directory).parts if "=" in folder)
        return cls(
            path,
            {unquote(name): None if value == "__HIVE_DEFAULT_PARTITION__" else unquote(value) for name, value in pairs},
        )

    @property
    def suffix(self) -> str:
        """The extension, ignoring that of a compression format."""
        name = Path(self.path.name.lower() if self.path else "")
        return Path(name.stem).suffix if name.suffix in _COMPRESSED_SUFFIXES else name.suffix


def find_inputs(paths: Sequence[Path | TableFolder], file_format: str | None, notify: Notify) -> list[InputFile]:
    """Expand directories, and check that every file exists before any is loaded. A dash is standard input."""
    inputs = []
    for path in paths or [Path("-")]:
        try:
            if not isinstance(path, Path):
                inputs.append(_open_delta_table(path, file_format))
            elif str(path) == "-":
                inputs.append(InputFile(None))
            elif not stat.S_ISDIR(path.stat().st_mode):
                inputs.append(InputFile(path))
            elif filesystem.is_dir(path / "_delta_log"):
                inputs.append(_open_delta_table(LocalFolder(path), file_format))
            else:
                inputs += _find_data_files(path, file_format, notify)
        except OSError as error:
            raise InputError(f"cannot read {error.filename or path}: {error.strerror}") from error
    return inputs


def _open_delta_table(folder: TableFolder, file_format: str | None) -> InputFile:
    if file_format not in (None, "parquet"):
        raise InputError(f"{folder.name} is a Delta table; omit --format")
    return InputFile(Path(folder.name), delta=DeltaInput(folder))


def _find_data_files(directory: Path, file_format: str | None, notify: Notify) -> list[InputFile]:
    """Return a directory's data files, chosen by their extensions.

    If `file_format` is given but no file has a matching extension, return all the files.
    """
    files = [InputFile.in_directory(directory, path) for path in _walk_files(directory)]
    formats = {file_format} if file_format else set(FORMAT_BY_SUFFIX.values())
    data_files = [file for file in files if FORMAT_BY_SUFFIX.get(file.suffix) in formats]
    if not data_files and file_format:
        data_files = files
    if not data_files:
        raise InputError(
            f"directory {directory} has no CSV, JSON, Parquet or Arrow files; use --format for other files"
        )
    skipped_paths = {str(file.path) for file in files} - {str(file.path) for file in data_files}
    if skipped_paths:
        notify(
            f"{directory}: skipped {len(skipped_paths):,} of its files because of the extension, "
            f"such as {min(skipped_paths)}"
        )
    return data_files


def _walk_files(directory: Path) -> Iterator[Path]:
    """Yield visible files in natural order, so that day2 precedes day10."""
    names = sorted(os.listdir(directory), key=lambda name: re.sub(r"\d+", lambda digits: digits[0].zfill(20), name))
    if markers := _MANAGED_DIRECTORY_MARKERS.keys() & names:
        raise InputError(f"{directory} is {_MANAGED_DIRECTORY_MARKERS[min(markers)]}, not a directory of data files")
    # Also refuse an Iceberg table's `data` directory, whose metadata is in the parent directory.
    table = directory.resolve().parent if directory.resolve().name == "data" else directory
    if any(_ICEBERG_METADATA.fullmatch(file.name) for file in filesystem.entries(table / "metadata")):
        raise InputError(
            f"{table} is an Iceberg table, whose files keep deleted rows; export its current rows to Parquet and load that"
        )
    for name in names:
        if not name.startswith(".") and ("=" in name or not name.startswith("_")):
            path = directory / name
            yield from _walk_files(path) if filesystem.is_dir(path) else [path]


class InputSource:
    """The bytes of one input. A file can be read any number of times, and a pipe once unless it is spooled."""

    def __init__(self, input_file: InputFile, options: ReadOptions, notify: Notify) -> None:
        self.input_file = input_file
        self.options = options
        self.name = "standard input" if input_file.path is None else str(input_file.path)
        self.file_format = options.file_format or FORMAT_BY_SUFFIX.get(input_file.suffix)
        self.consumed_bytes = 0  # bytes before decompression
        self.unused_names = {*options.rename, *options.drop}  # those that have matched no column so far
        self.is_valid_text = False  # set by a pass that has decoded all of it
        # The first pass over a CSV file detects these, and later passes follow it.
        self.delimiter: str | None = None
        self.header_line: int | None = None
        self._notify = notify
        self._reported_messages: set[str] = set()
        self._spool: IO[bytes] | None = None
        self._pending_chunks: Iterator[bytes] | None = None
        self._first_chunk = b""
        self.size: int | None
        if input_file.delta is not None:
            self.name = input_file.delta.name
            self.file_format = "parquet"
            self.size = input_file.delta.size
            return
        with self._translate_errors():
            file_status = os.stat(input_file.path or sys.stdin.fileno())
        self.size = file_status.st_size if stat.S_ISREG(file_status.st_mode) else None
        self._start_byte = os.lseek(sys.stdin.fileno(), 0, os.SEEK_CUR) if input_file.path is None and self.size else 0

    def close(self) -> None:
        if self._spool is not None:
            self._spool.close()

    def warn_once(self, message: str) -> None:
        """Tell the user, once, about something that was assumed or skipped."""
        if message not in self._reported_messages:
            self._reported_messages.add(message)
            self._notify(f"{self.name}: {message}")

    def error(self, line: int, message: object) -> InputError:
        return InputError(f"{self.name}, line {line}: {message}", file=self.name, line=line)

    def reject(self, line: int, problem: object) -> None:
        """Raise for a malformed row, unless the options tolerate it."""
        if self.options.malformed == "fail":
            raise self.error(line, problem)

    def detect_format(self) -> str:
        """Choose a format by content, if neither a flag nor the extension gives one."""
        if self.file_format is None:
            chunks = self.chunks()
            head = next(chunks, b"")
            # A pipe cannot be read again, so keep what was consumed for the next call of `chunks`.
            if self.size is None:
                self._first_chunk = head
                self._pending_chunks = chunks
            # Drop byte order marks, leading white space, and the zero bytes of UTF-16.
            text = head[:4096].lstrip(b"\xef\xbb\xbf\xff\xfe\0 \t\r\n").replace(b"\0", b"")
            if head.startswith(b"PAR1"):
                self.file_format = "parquet"
            elif head.startswith((b"ARROW1", b"\xff\xff\xff\xff")):
                self.file_format = "arrow"
            elif re.match(rb"\{|\[\s*(\{|\]|$)", text):
                self.file_format = "json"
            elif self.options.delimiter or (self.input_file.suffix != ".log" and re.match(rb".*[,;|\t]", text)):
                self.file_format = "csv"
        return self.file_format or "lines"

    def make_repeatable(self) -> None:
        """Copy a pipe to a temporary file."""
        if self.size is None:
            self._spool = self._copy_to_temporary_file()
            self.size = self._spool.tell()

    @contextlib.contextmanager
    def open_seekable(self) -> Iterator[IO[bytes]]:
        """Open the decompressed content for random access."""
        self.make_repeatable()
        with self._translate_errors(), self._open_file() as file:
            file.seek(0)
            is_usable_in_place = not self._start_byte and not _COMPRESSION.match(file.read(16))
            with file if is_usable_in_place else self._copy_to_temporary_file() as content:
                content.seek(0)
                yield content

    def chunks(self) -> Iterator[bytes]:
        """Yield the decompressed content. Data from a pipe is yielded as it arrives."""
        if self._pending_chunks is not None:
            pending_chunks = self._pending_chunks
            self._pending_chunks = None
            yield self._first_chunk
            yield from pending_chunks
            return
        with self._translate_errors(), self._open_file() as file:
            raw_reader = _RawReader(file.fileno(), None if self.size is None else self._start_byte)
            stream = self._decompress(raw_reader)
            while data := stream.read(self.options.batch_bytes):
                self.consumed_bytes = raw_reader.consumed_bytes
                yield data

    def _decompress(self, raw_reader: _RawReader) -> Any:
        match = _COMPRESSION.match(raw_reader.head)
        if match is None or (self.input_file.path is None and self.file_format == "lines"):
            return raw_reader
        if match.lastgroup == "archive":
            raise InputError(f"{self.name} is a ZIP archive or a spreadsheet; unzip it, or save the sheet as CSV")
        if match.lastgroup == "xz":
            return lzma.LZMAFile(io.BufferedReader(raw_reader))
        return pa.CompressedInputStream(raw_reader, match.lastgroup)

    def _open_file(self) -> IO[bytes]:
        if self._spool is None and self.input_file.path is not None:
            return self.input_file.path.open("rb")
        return open((self._spool or sys.stdin).fileno(), "rb", closefd=False)

    def _copy_to_temporary_file(self) -> IO[bytes]:
        with contextlib.ExitStack() as cleanup:
            copy = cleanup.enter_context(tempfile.TemporaryFile())
            copy.writelines(self.chunks())
            copy.flush()
            cleanup.pop_all()
        return copy

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            # lzma is optional in Python builds, so it is not imported for its exception.
            if not isinstance(error, (OSError, EOFError, pa.ArrowException)) and type(error).__name__ != "LZMAError":
                raise
            cause = getattr(error, "strerror", None) or str(error).partition("\n")[0]
            raise InputError(f"cannot read {self.name}: {cause}") from error


def describe_unused_name(sources: Sequence[InputSource]) -> str | None:
    """Describe a name in --rename or --drop that none of the files had."""
    names = set.intersection(*(source.unused_names for source in sources))
    return f"--rename or --drop names {min(names)!r}, which is not in the input" if names else None


class _RawReader(io.RawIOBase):
    """Reads a file at its own position, or whatever a pipe has available. `head` holds the first bytes."""

    def __init__(self, fd: int, start: int | None) -> None:
        self._fd = fd
        self._start_byte = start
        self.consumed_bytes = 0
        self._has_ended = False
        self.head = self._read_descriptor(1 << 16)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def read(self, size: int = -1) -> bytes:
        data = bytearray(self.head[:size])
        self.head = self.head[size:]
        while len(data) < size and not self._has_ended:
            if data and self._start_byte is None and not self._has_data():
                break
            data += self._read_descriptor(min(size - len(data), 1 << 20))
        return bytes(data)

    def _has_data(self) -> bool:
        if sys.platform == "win32":  # select() takes only sockets
            return False
        return bool(select.select([self._fd], [], [], 0)[0])

    def _read_descriptor(self, size: int) -> bytes:
        if self._start_byte is not None:
            os.lseek(self._fd, self._start_byte + self.consumed_bytes, os.SEEK_SET)
        data = os.read(self._fd, size)
        self.consumed_bytes += len(data)
        self._has_ended = not data
        return data
