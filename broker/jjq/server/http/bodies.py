"""JSON request bodies. msgspec validates them and derives their OpenAPI schemas."""

import re
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from jjq.base.checks import short_repr
from jjq.base.suggestions import did_you_mean
from jjq.columns.json_rows import decode_json
from jjq.server.http.errors import RequestError

# These patterns are documentation only. `check_name` enforces them with its own error code.
NAME = r"^[A-Za-z0-9][A-Za-z0-9._:-]{0,248}$"
TOPIC_NAME = r"^[A-Za-z0-9._-][A-Za-z0-9._:-]{0,248}(#ephemeral)?$"  # also for channels

_PROBLEM_AND_PATH = re.compile(r"(.*) - at `\$([^`]*)`", re.DOTALL)
_PATH_STEP = re.compile(r"\.(\w+)|\[(\d+)\]")
_QUOTED_TYPES = re.compile(r"`((?:\w+ \| )*\w+)`")
_JSON_TYPES = {
    "int": "an integer",
    "float": "a number",
    "str": "a string",
    "bool": "a boolean",
    "array": "an array",
    "object": "an object",
}

type TopicName = Annotated[str, Meta(extra_json_schema={"pattern": TOPIC_NAME})]
type Start = str | int | dict[str, Any]
Bytes = str | dict[str, Any] | None  # a `type` statement would nest this union in the OpenAPI document
Columns = Annotated[
    dict[str, str], Meta(description="Types by column name, such as string, decimal(10,2) or list<int32>.")
]


class Body(Struct, forbid_unknown_fields=True):
    """Handlers receive only the fields that were sent, so the library's defaults apply to the rest."""


class NewRecord(Body):
    """`value` is a string, {"base64": ...} or null. For a topic with a schema, it is an object of columns."""

    value: Bytes
    key: Bytes | int = None
    headers: dict[str, Bytes] | None = None
    timestamp: str | int | None = None


class NewRecords(Body):
    """With `atomic`, all records are written or none, even across partitions."""

    records: Annotated[list[NewRecord], Meta(min_length=1)]
    atomic: bool = False


class TopicSettings(Body, kw_only=True):
    partitions: Annotated[int, Meta(ge=1, le=1024)] | UnsetType = UNSET
    sync: str | UnsetType = UNSET
    sync_interval_ms: int | UnsetType = UNSET
    segment_bytes: int | str | UnsetType = UNSET
    segment_rows: int | UnsetType | None = UNSET
    segment_age: str | UnsetType | None = UNSET
    retention: str | UnsetType | None = UNSET
    retention_bytes: int | str | UnsetType | None = UNSET
    local_retention: str | UnsetType | None = UNSET
    local_retention_bytes: int | str | UnsetType | None = UNSET
    retention_segments: int | UnsetType | None = UNSET
    retention_waits: bool | list[Any] | UnsetType = UNSET
    cleanup_policy: str | UnsetType = UNSET
    history: str | UnsetType | None = UNSET
    timestamps: str | UnsetType = UNSET
    compression: str | UnsetType | None = UNSET
    max_record_bytes: int | str | UnsetType = UNSET
    max_batch_bytes: int | str | UnsetType = UNSET
    ephemeral: bool | UnsetType = UNSET
    max_records: int | UnsetType | None = UNSET
    when_full: str | UnsetType = UNSET
    comment: str | UnsetType | None = UNSET
    properties: dict[str, str | None] | UnsetType = UNSET


class NewTopic(TopicSettings):
    name: TopicName
    schema: Columns | UnsetType = UNSET
    key: Annotated[str | list[str], Meta(description="The columns that identify a row.")] | UnsetType | None = UNSET
    sequence_by: Annotated[str, Meta(description="The column that orders a key's changes.")] | UnsetType | None = UNSET
    exist_ok: bool = False


class NewDraft(TopicSettings):
    """With the mode `overwrite`, omitted fields come from the old topic. With `create`, there must be none."""

    mode: str = "replace"
    schema: Columns | UnsetType = UNSET
    key: str | list[str] | UnsetType | None = UNSET
    sequence_by: str | UnsetType | None = UNSET


class Rename(Body):
    name: TopicName


class Redaction(Body):
    """`where` is a SQL condition. Without `columns`, all values, the key, the headers and any large object are erased."""

    where: str
    columns: list[str] | UnsetType = UNSET


class Vacuum(Body):
    """The changes of the last `hours` stay; the default is the table's period. `force` overrides the table's readers."""

    hours: float | UnsetType = UNSET
    force: bool = False


class TopicChanges(TopicSettings):
    """At least one field is required."""

    add_columns: Columns | UnsetType = UNSET


class NewSubscriber(Body):
    topic: TopicName
    name: Annotated[str, Meta(extra_json_schema={"pattern": NAME})] | None = None
    start: Start = "earliest"
    on_data_loss: str | UnsetType = UNSET
    exist_ok: bool = False


class Trim(Body):
    before: Start


class Seek(Body):
    start: Start


class PollCommit(Body):
    next: Annotated[str, Meta(description="The `next` value of a poll response.")]


class ChannelSettings(Body):
    start: Start | UnsetType = UNSET
    max_attempts: int | UnsetType | None = UNSET
    ack_timeout: float | str | UnsetType = UNSET
    ordered: bool | UnsetType = UNSET
    dead_letter: str | UnsetType = UNSET


class DeliveryIds(Body):
    deliveries: Annotated[list[str], Meta(min_length=1, max_length=10_000)]


class Requeue(DeliveryIds):
    delay: Annotated[float, Meta(ge=0, le=1e9)] = 0
    reason: Annotated[str, Meta(max_length=1000)] | UnsetType = UNSET


class Reject(DeliveryIds):
    reason: Annotated[str, Meta(max_length=1000)] | UnsetType = UNSET


class StagedFiles(Body):
    """Staged files, exactly as the stage route returned them."""

    staged: Annotated[list[dict[str, str | int]], Meta(min_length=1, max_length=10_000)]


class StagedCommit(StagedFiles):
    writer_id: str | None = None
    batch_id: Annotated[int, Meta(ge=0, le=1 << 62)] | None = None
    query_id: str | None = None
    run_id: str | None = None
    rows_may_differ: bool = False


class Login(Body):
    token: Annotated[str, Meta(min_length=1, max_length=1000)]


class NewTicket(Body):
    url: Annotated[str, Meta(max_length=30_000, description="The path and query of an event stream.")]
    seconds: Annotated[int, Meta(ge=1, le=86_400, description="How long the URL works.")] = 3600


def check_body(value: Any, model: type[Body]) -> None:
    """Raise RequestError unless a parsed body fits its model."""
    field_names = model.__struct_fields__
    for name in value if isinstance(value, dict) else ():
        if name not in field_names:
            advice = did_you_mean(name, field_names, "'") or f"expected {', '.join(field_names)}"
            raise RequestError(f"unknown field {short_repr(name)} in the body; {advice}")
    try:
        msgspec.convert(value, model)
    except (msgspec.ValidationError, UnicodeEncodeError, OverflowError) as error:
        raise RequestError(_describe_mismatch(value, str(error))) from error


def _describe_mismatch(body: Any, message: str) -> str:
    """Reword msgspec's message, so that it names the field and its value, and uses the types of JSON."""
    match = _PROBLEM_AND_PATH.fullmatch(message)
    problem, path = match.groups() if match else (message, "")
    field = path.partition("[...]")[0]  # msgspec does not say which value of a mapping is invalid
    value = body
    for name, index in _PATH_STEP.findall(field):
        value = value[name or int(index)]
    if problem.startswith("Expected"):
        problem = _QUOTED_TYPES.sub(_name_types, problem)
    return f"invalid {field.lstrip('.') or 'body'} {short_repr(value)}: {problem[:1].lower()}{problem[1:]}"


def _name_types(quoted_types: re.Match[str]) -> str:
    return " or ".join(_JSON_TYPES.get(name, name) for name in quoted_types[1].split(" | "))


def parse_json(data: bytes, pairs: Callable[[list[tuple[str, Any]]], Any] | None = None, *, exact: bool = False) -> Any:
    """Like `decode_json`, but raise RequestError."""
    try:
        return decode_json(data, pairs, exact=exact)
    except ValueError as error:
        raise RequestError(str(error)) from error
