"""Reads and checks the setting `proto`. Only the caller's process reads files; a broker gets their content."""

import base64
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.base.imports import hide_lazy_imports
from jjq.base.single_columns import unwrap_column
from jjq.decoding.extras import require_extra
from jjq.errors import Hint, InvalidArgument
from jjq.pipe_settings import Decoding
lazy from jjq.decoding.declared import NewFieldMode
lazy from jjq.decoding.protobuf_format import MessageReader
lazy from jjq.decoding.protobuf_history import FieldHistory
lazy from jjq.decoding.protobuf_schemas import from_file, from_text

__dir__ = hide_lazy_imports(globals())

_IMPORTS = Hint(*(f"give the folders of its imports in {way}" for way in ("proto_path", "--proto-path", "proto_path")))


def with_proto_content(settings: dict[str, Any]) -> dict[str, Any]:
    """Replaces `proto` and `proto_path` with a descriptor set in base64."""
    settings = dict(settings)
    proto = settings.get("proto")
    folders = unwrap_column(settings.pop("proto_path", None), "proto_path must be a list of folders") or ()
    if proto is None and not folders:
        return settings
    if not isinstance(proto, str | os.PathLike | bytes):
        raise InvalidArgument(f"proto must be a path, or the bytes of a descriptor set, not {short_repr(proto)}")
    if is_source := not isinstance(proto, bytes) and Path(proto).suffix == ".proto":
        require_extra("protobuf")
    try:
        if is_source:
            folders = [folders] if isinstance(folders, str | os.PathLike) else folders
            return settings | {"proto": from_file(Path(os.fsdecode(proto)), list(map(Path, folders))).to_text()}
        data = proto if isinstance(proto, bytes) else Path(proto).read_bytes()
        return settings | {"proto": base64.b64encode(data).decode()}
    except (OSError, TypeError, ValueError) as error:
        hint = _IMPORTS if "File not found" in str(error) else None
        raise InvalidArgument(f"cannot use {short_repr(str(proto))}: {error}", hint=hint) from None


def with_compiled_proto[Settings: Decoding](
    settings: Settings, declared_columns: pa.Schema, *, ignore_new: bool = False
) -> Settings:
    """Returns the settings with `proto` compiled to a base64 descriptor set, and `message` as a full name.

    Raises InvalidArgument if the schema is unusable.
    """
    if settings.proto is None:
        return settings
    require_extra("protobuf")
    new_field_mode = NewFieldMode.IGNORED if ignore_new else NewFieldMode.TYPED
    try:
        schema = from_text(settings.proto)
        reader = MessageReader(
            schema.message_by_name(settings.message), declared_columns, {}, FieldHistory(), new_field_mode
        )
        return replace(settings, proto=schema.to_text(), message=reader.name)
    except ValueError as error:
        raise InvalidArgument(f"unusable Protobuf schema: {error}") from None
