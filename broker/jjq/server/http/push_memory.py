"""Charges a push for the memory that its body will take as records, so that costly pushes take turns."""

import pyarrow as pa

from jjq.errors import JjqError
from jjq.server.http.requests import Request
from jjq.server.memory import SMALL_BYTES
from jjq.server.operations.json_memory import parsing_bytes, splitting_bytes


async def reserve_for_push(
    request: Request, topic: str, data: bytes, *, is_document: bool = False, has_lines: bool = False
) -> None:
    """Wait until the broker has memory for a large body. A document is always parsed, and other bodies only as rows."""
    if len(data) <= SMALL_BYTES:
        return

    def estimate_bytes() -> int:
        schema = _find_schema(request, topic)
        size = splitting_bytes(data) if has_lines else 0
        if is_document or schema is not None:
            size += parsing_bytes(data, len(schema or ()))
        return size

    await request.use_parsing_memory(await request.run(estimate_bytes))


def _find_schema(request: Request, name: str) -> pa.Schema | None:
    topic = request.state.cached_topic(name)
    if topic is not None:
        return topic.schema
    try:
        return request.store.topic(name).schema
    except JjqError:  # the push creates the topic, or reports the error
        return None
