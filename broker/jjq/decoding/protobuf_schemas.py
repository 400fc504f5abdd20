"""Compiles and loads Protobuf schemas. Functions raise ValueError for an unusable one.

protoc runs in its own process, so that a schema cannot crash or hang the broker. It refuses an import that leaves its
include folders.
"""

import base64
import contextlib
import importlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.message import DecodeError

from jjq.base.checks import short_repr
from jjq.decoding.protobuf_repairs import repair_text
from jjq.decoding.registry import MAX_FILES, MAX_SCHEMA_BYTES, ROOT_FILE
from jjq.errors import StoreError

_COMPILE_S = 30
_SAFE_NAME = re.compile(r"(?=.{1,200}\Z)\w[\w.+@ -]*(/\w[\w.+@ -]*)*", re.ASCII)
_BUNDLED = re.compile(r"(google/(?:protobuf|type|api|rpc)/[a-z_]+)\.proto")
# A registry may spell out a map's entry type, which protoc forbids. An option without effect stands in meanwhile.
_MAP_ENTRY = re.compile(r"\boption\s+map_entry\b")
_STAND_IN = "option no_standard_descriptor_accessor"
_CONFLUENT_OPTION = re.compile(r"\(\s*\.?confluent\.\w+_meta\s*\)")
_META_FILE = "confluent/meta.proto"
_CONFLUENT = {  # what Confluent's registry lets a schema import without a reference
    "confluent/type/decimal.proto": "package confluent.type; message Decimal {bytes value=1; uint32 precision=2; int32 scale=3;}",
    "confluent/types/decimal.proto": 'import public "confluent/type/decimal.proto";',
    "confluent/type/variant.proto": "package confluent.type; message Variant {bytes metadata=1; bytes value=2;}",
    _META_FILE: 'package confluent; import "google/protobuf/descriptor.proto";'
    "message Rule {string name=1; string doc=2; string expr=3; string sql=4;}"
    "message Meta {string doc=1; map<string, string> params=2; repeated string tags=3; repeated Rule rules=4;}"
    + "".join(
        f"extend google.protobuf.{kind.title().replace('_', '')}Options {{Meta {kind}_meta=1088;}}"
        for kind in ("file", "message", "field", "enum", "enum_value")
    ),
}


class ProtobufSchema:
    """Linked file descriptors. The last one is the main file. `was_text` says whether the registry sent that as text."""

    def __init__(self, files: Sequence[Any], was_text: bool = False) -> None:
        if not 0 < len(files) <= MAX_FILES:
            raise ValueError(f"it has {len(files)} files, and must have 1 to {MAX_FILES}")
        self._main_file = files[-1].name
        self._was_text = was_text
        self._pool = descriptor_pool.DescriptorPool()
        names = {file.name for file in files}
        has_all_imports = all(name in names or _bundled_file(name) for file in files for name in file.dependency)
        if not has_all_imports:
            files = _compile({}, files)
        self._files = {
            file.name: file for file in files if file.name == self._main_file or not _bundled_file(file.name)
        }
        self._added_files: set[str] = set()
        for name in self._files:
            self._add_file(name)

    def _add_file(self, name: str) -> None:
        if name not in self._added_files:
            self._added_files.add(name)
            file = self._files.get(name) or _bundled_file(name)
            for dependency in file.dependency:
                self._add_file(dependency)
            try:
                self._pool.Add(file)
            except TypeError as error:
                raise ValueError(str(error)) from None

    def to_text(self) -> str:
        """The form that a pipe stores: a descriptor set in base64, without comments and Google's own files."""
        files = descriptor_pb2.FileDescriptorSet(file=self._files.values())
        for file in files.file:
            file.ClearField("source_code_info")
        return _check_size(base64.b64encode(files.SerializeToString(deterministic=True)).decode())

    def message_by_name(self, name: str | None) -> Any:
        """Returns the message type with this full name or unique short name. Raises ValueError.

        If `name` is None, the main file must have exactly one top-level message.
        """
        messages = list(self._list_messages(self._files))
        if name is None:
            matches = self._top_level_messages(self._main_file)
        else:
            matches = [message for message in messages if message.full_name == name]
            if not matches:
                matches = [message for message in messages if message.name == name]
        if len(matches) != 1:
            problem = "choose a message" if name is None else f"it has no single message {short_repr(name)}"
            candidates = matches or self._list_messages(reversed(self._files))
            names = [message.full_name for message in candidates]
            raise ValueError(f"{problem}; set message to one of: {', '.join(names[:20])}")
        return matches[0]

    def message_by_indexes(self, indexes: Sequence[int], preferred_name: str | None) -> Any:
        """Returns the message type that a record's Confluent prefix selects, or raises ValueError.

        For example, the indexes [1, 0] select the first type that is nested in the file's second message.

        Serializers disagree on whether the indexes count the hidden entry types of maps, so both readings are tried for
        a schema that came as text. If they differ, `preferred_name` decides.
        """
        candidates = {}
        for skips_maps in {False, self._was_text}:
            with contextlib.suppress(IndexError):
                message = self._top_level_messages(self._main_file)[indexes[0]]
                for index in indexes[1:]:
                    nested_types = [child for child in message.nested_types if not (skips_maps and is_map_entry(child))]
                    message = nested_types[index]
                if not is_map_entry(message):
                    candidates[message.full_name] = message
        if not candidates:
            raise ValueError(f"it has no message at the indexes {list(indexes)}")
        matches = [
            message
            for message in candidates.values()
            if len(candidates) == 1 or preferred_name in (message.full_name, message.name)
        ]
        if len(matches) != 1:
            raise ValueError(f"the record may be {' or '.join(candidates)}; set message to the right one")
        return matches[0]

    def main_messages(self) -> Iterator[Any]:
        """The types that message indexes can name."""
        return self._list_messages([self._main_file])

    def all_messages(self) -> Iterator[Any]:
        """The types of the main file and its imports, except Google's."""
        return self._list_messages(self._files)

    def _top_level_messages(self, file: str) -> list[Any]:
        by_name = self._pool.FindFileByName(file).message_types_by_name
        return [by_name[message.name] for message in self._files[file].message_type]

    def _list_messages(self, files: Iterable[str]) -> Iterator[Any]:
        return (
            message
            for file in files
            for message in _walk_messages(self._top_level_messages(file), "nested_types")
            if not is_map_entry(message)
        )


def is_map_entry(message: Any) -> bool:
    return bool(message and message.GetOptions().map_entry)


def from_registry(sources: Sequence[tuple[str, str]]) -> ProtobufSchema:
    """Builds a schema from files by import name, each as text or as a descriptor in base64."""
    texts = {}
    files = []
    for name, source in sources:
        if (file := _parse_descriptor(descriptor_pb2.FileDescriptorProto, source)) is None:
            texts[name] = source
        else:
            file.name = name
            files.append(file)
    if not texts:
        return ProtobufSchema(files)
    try:
        compiled_files = _compile(texts, files)
    except ValueError:
        repaired_texts = {name: repair_text(text) for name, text in texts.items()}
        if repaired_texts == texts:
            raise
        compiled_files = _compile(repaired_texts, files)
    return ProtobufSchema(compiled_files, ROOT_FILE in texts)


def from_text(source: str) -> ProtobufSchema:
    """Builds a schema from the text of a .proto file, or from a descriptor set in base64."""
    files = _parse_descriptor(descriptor_pb2.FileDescriptorSet, _check_size(source))
    return ProtobufSchema(_compile({ROOT_FILE: source}) if files is None else files.file)


def from_file(path: Path, folders: Sequence[Path]) -> ProtobufSchema:
    """Compiles a .proto file, whose imports are in `folders` or beside it."""
    text = path.read_text("utf-8", "replace")
    folders = [folder.resolve() for folder in (*folders, path.parent)]
    return ProtobufSchema(_compile({ROOT_FILE: _check_size(text)}, folders=folders, display_name=path.name))


def _check_size(source: str) -> str:
    if len(source) > MAX_SCHEMA_BYTES:
        raise ValueError(f"it exceeds {MAX_SCHEMA_BYTES:,} bytes")
    return source


def _parse_descriptor(kind: Any, source: str) -> Any:
    try:
        return kind.FromString(base64.b64decode("".join(source.split()), validate=True))
    except DecodeError:
        raise ValueError("it is neither a .proto file nor a descriptor") from None
    except ValueError:
        return None


def _walk_messages(messages: Iterable[Any], attribute: str) -> Iterator[Any]:
    for message in messages:
        yield message
        yield from _walk_messages(getattr(message, attribute), attribute)


def _bundled_file(name: str) -> Any:
    """One of Google's files from the installed packages, or None."""
    if match := _BUNDLED.fullmatch(str(name)):
        with contextlib.suppress(ImportError):
            module = importlib.import_module(f"{match[1].replace('/', '.')}_pb2")
            return descriptor_pb2.FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
    return None


def _compile(
    texts: Mapping[str, str], files: Sequence[Any] = (), folders: Sequence[Path] = (), display_name: str = "schema"
) -> list[Any]:
    """Compiles .proto texts and descriptors, and returns them with their imports, the main file last.

    Kafka Connect uses Confluent's options without importing them, so a failed compilation is retried with that import.
    The import is not added at first, because other schemas may import their own copy.
    """
    try:
        return _compile_as_given(texts, files, folders, display_name)
    except ValueError:
        amended_texts = {name: _with_meta_import(text) for name, text in texts.items()}
        if amended_texts == texts:
            raise
        return _compile_as_given(amended_texts, files, folders, display_name)


def _with_meta_import(text: str) -> str:
    """Add the import of Confluent's options, if it is missing. It goes last, so that errors keep their line numbers."""
    if _CONFLUENT_OPTION.search(text) and _META_FILE not in text:
        return f'{text}\nimport "{_META_FILE}";'
    return text


def _compile_as_given(
    texts: Mapping[str, str], files: Sequence[Any], folders: Sequence[Path], display_name: str
) -> list[Any]:
    """Runs protoc on .proto `texts` and descriptor `files` in a temporary folder, and returns the descriptors."""
    names = sorted([*texts, *(file.name for file in files)], key=lambda name: name == ROOT_FILE)
    for name in names:
        if not _SAFE_NAME.fullmatch(str(name)):
            raise ValueError(f"the import {short_repr(name)} is not a plain relative path")
    sources = {name: f'syntax = "proto3"; {text}' for name, text in _CONFLUENT.items() if name not in names}
    # protoc forbids an explicit `map_entry` option, so a harmless option stands in for it during compilation.
    sources |= {name: _MAP_ENTRY.sub(_STAND_IN, text) for name, text in texts.items() if not _bundled_file(name)}
    # This generated file imports all the others. Its own descriptor comes last, and is dropped.
    sources["+all.proto"] = 'syntax = "proto3";' + "".join(f'import "{name}";' for name in names)
    google = Path(str(importlib.import_module("google.type.date_pb2").__file__)).parents[1]
    with tempfile.TemporaryDirectory(prefix="jjq-protoc-") as folder:
        for name, text in sources.items():
            try:
                (path := Path(folder, "src", name)).parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, "utf-8")
            except FileExistsError, IsADirectoryError, NotADirectoryError:
                raise ValueError(f"the import {name!r} conflicts with another one's path") from None
        Path(folder, "in").write_bytes(descriptor_pb2.FileDescriptorSet(file=files).SerializeToString())
        includes = ["src", *folders, *(f"google/{package}={google / package}" for package in ("type", "api", "rpc"))]
        if problem := _run_protoc(folder, [f"-I{include}" for include in includes]):
            raise ValueError(re.sub(f"(src/)?{ROOT_FILE}", lambda _: display_name, problem))
        *compiled_files, _ = descriptor_pb2.FileDescriptorSet.FromString(Path(folder, "out").read_bytes()).file
    # Turn the stand-in option back into `map_entry`.
    for file in (file for file in compiled_files if _MAP_ENTRY.search(texts.get(file.name, ""))):
        for message in _walk_messages(file.message_type, "nested_type"):
            message.options.map_entry |= message.options.no_standard_descriptor_accessor
    return list(compiled_files)


def _run_protoc(folder: str, includes: Sequence[str]) -> str | None:
    """Runs protoc in `folder`, and returns its complaint about the schema, or None on success.

    Raises StoreError if the machine is at fault, so that no record is rejected.
    """
    command = [sys.executable, "-P", "-m", "grpc_tools.protoc", *includes]
    command += ["--descriptor_set_in=in", "--descriptor_set_out=out", "--include_imports", "+all.proto"]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    try:
        process = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, timeout=_COMPILE_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise StoreError(f"protoc did not compile a schema in {_COMPILE_S} s") from None
    if not process.returncode:
        return None
    output = process.stderr.decode(errors="replace")
    # A bad schema either crashes protoc or causes an error that mentions the generated file +all.proto.
    if "+all.proto" not in output and -process.returncode not in (signal.SIGSEGV, signal.SIGABRT):
        raise StoreError(f"protoc failed with status {process.returncode}: {output[-300:]}")
    lines = [line for line in output.splitlines() if not re.search(r"^\+all|warning|^W\d", line, re.IGNORECASE)]
    return " ".join(lines[:3]).rstrip(".") or "protoc cannot compile it"
