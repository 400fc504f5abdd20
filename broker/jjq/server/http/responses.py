"""Shapes of JSON responses, for the OpenAPI description. Responses may contain further fields."""

from collections.abc import Collection
from types import GenericAlias
from typing import Any, Literal

import msgspec

OBJECTS = list[dict[str, Any]]


def shape(name: str, description: str, /, optional: Collection[str] = (), **fields: Any) -> Any:
    """Define a named object schema. `[X]` stands for a list of the shape X."""
    types = {key: GenericAlias(list, kind[0]) if isinstance(kind, list) else kind for key, kind in fields.items()}
    members = [(key, kind, msgspec.UNSET if key in optional else msgspec.NODEFAULT) for key, kind in types.items()]
    return msgspec.defstruct(name, members, kw_only=True, namespace={"__doc__": description})


ERROR = shape(
    "Error",
    "`code` is stable. `retryable` means that a retry may succeed and cannot write a record twice.",
    code=str,
    message=str,
    retryable=bool,
    details=dict,
    optional=["details"],
)
DAMAGE = shape(
    "Damage",
    "An entry omitted because its files are damaged.",
    topic=str,
    what=Literal["topic", "subscriber", "channel"],
    name=str,
    error=str,
)
RECORD = shape(
    "Record",
    'Bytes appear as a string, or as {"base64": ...} if they are not UTF-8.',
    topic=str,
    partition=int,
    offset=int,
    timestamp=str,
    key=str | dict | None,
    headers=list | None,
    value=Any,
    decoded=Any,
    optional=["decoded"],
)
RECORDS = shape("Records", "Empty if the timeout passed.", records=[RECORD])
PAGE = shape("Page", "`next` is the position after these records.", records=[RECORD], next=str)
SEARCH = shape(
    "SearchPage",
    "Continue from `next` unless `end` is true, and pass on any `before`.",
    records=[RECORD],
    next=str,
    end=bool,
    before=str,
    optional=["before"],
)
LOSS = shape("Loss", "Records deleted before they were read.", topic=str, partition=int, lost=int, earliest=int)
MULTI_PAGE = shape("MultiTopicPage", "`next` covers all topics.", records=[RECORD], next=str, lost=[LOSS])
PUSHED = shape(
    "Pushed",
    "`positions` is empty above 1,000 records. `ranges` gives offsets [start, end) by partition, excluding the "
    "records that a full ephemeral topic `dropped`.",
    records=int,
    dropped=int,
    positions=[shape("Position", "Where a record was written.", partition=int, offset=int, timestamp=str)],
    ranges=OBJECTS,
)
TOPIC_INFO = shape(
    "Topic",
    "A topic's settings and contents.",
    name=str,
    id=str,
    partitions=OBJECTS,
    records=int,
    bytes=int,
    paused=bool,
    schema=dict | None,
    config=dict,
)
SUBSCRIBER = shape(
    "Subscriber",
    "A subscriber's positions and lag.",
    name=str,
    id=str,
    topic=str,
    on_data_loss=str,
    created_at=str | None,
    positions=dict,
    lag=OBJECTS,
)
CHANNEL = shape("Channel", "A channel's state.", name=str, topic=str, paused=bool, counts=dict, consumers=OBJECTS)
DELIVERY = shape("Delivery", "A record to settle by its `id`.", id=str, attempts=int, record=RECORD)
HEALTH = shape(
    "Health", "`reason` explains a failed check.", status=str, reason=str, warning=str, optional=["reason", "warning"]
)
