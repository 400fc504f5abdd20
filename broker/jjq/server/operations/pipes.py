"""Pipes for a caller with limited permissions, and the preview of a table."""

import functools
import time
from collections.abc import Iterable, Mapping
from typing import Any

import pyarrow as pa

from jjq.api.pipes import pipe_not_found_error
from jjq.api.topic import Topic
from jjq.base.imports import hide_lazy_imports
from jjq.errors import SchemaMismatch
from jjq.model import check_name
from jjq.pipe_settings import Decoding, PipeSettings
from jjq.server.auth.guard import ANY, PERMISSION_FOR, Caller
from jjq.server.operations.internals import internals
from jjq.server.operations.jobs import hide_dead_letter, may_see_reader
from jjq.server.operations.reports import hide_location
from jjq.store import Store
lazy from jjq.decoding.decoder import Decoder

__dir__ = hide_lazy_imports(globals())

_PREVIEW_RECORDS = 1000
_PREVIEW_BYTES = 1 << 20


def create_pipe(
    store: Store, caller: Caller, options: dict[str, Any], name: Any, start: Any, exist_ok: bool
) -> dict[str, Any]:
    """Authorize and create a pipe.

    Naming a schema registry needs admin on every topic, because brokers will send that URL their own credentials.
    """
    settings = PipeSettings.of(options | {key: check_name(options.get(key), "topic") for key in ("source", "target")})
    name = None if name is None else check_name(name, "pipe")
    caller.require(PERMISSION_FOR["read"], settings.source)
    if settings.registry is not None:
        caller.require(PERMISSION_FOR["pipe.create"], None)
    caller.authorize("pipe.create", settings.target)

    def check_dead_letter(topic: str, is_own: bool) -> None:
        if not is_own:
            caller.require(PERMISSION_FOR["push"], topic)

    pipe = internals(store).pipes.create(settings, name, start, exist_ok, check_dead_letter)
    forget_dead_letter_routes()
    return _redact_pipe(store, caller, pipe.to_dict())


def _authorize_change(
    store: Store, caller: Caller, name: Any, changes: dict[str, Any], operation: str
) -> dict[str, Any]:
    pipe = _authorized_pipe(store, caller, name, operation)
    caller.require(PERMISSION_FOR["read"], pipe["source"], named=False)
    if changes.get("registry") is not None:
        caller.require(PERMISSION_FOR[operation], None)
    return pipe


def alter_pipe(store: Store, caller: Caller, name: Any, changes: dict[str, Any]) -> dict[str, Any]:
    """Change a pipe's settings. This needs the same permissions as creating the pipe."""
    _authorize_change(store, caller, name, changes, "pipe.alter")
    pipe = internals(store).pipes.alter(name, changes, lambda topic, _: caller.require(PERMISSION_FOR["push"], topic))
    forget_dead_letter_routes()
    return _redact_pipe(store, caller, pipe.to_dict())


def rebuild_pipe(store: Store, caller: Caller, name: Any, changes: dict[str, Any], accept_loss: bool) -> None:
    """Authorize and start a rebuild.

    The dead letters are replaced too, which needs admin on their topic unless the pipe has created it.
    """
    pipe = _authorize_change(store, caller, name, changes, "pipe.rebuild")
    pipes = internals(store).pipes
    if pipe["dead_letter"] not in pipes.dead_letter_routes():
        caller.require(PERMISSION_FOR["pipe.rebuild"], pipe["dead_letter"], named=False)
    pipes.rebuild(name, changes, accept_loss)


def dead_letter_routes(store: Store, topic: str) -> list[tuple[str, str]]:
    """The source and target of the pipes that write to a topic, if it is a pipe's own dead-letter topic."""
    return _dead_letter_routes(store, int(time.monotonic())).get(topic, []) if topic.endswith(".dead") else []


@functools.lru_cache(1)
def _dead_letter_routes(store: Store, _second: int) -> dict[str, list[tuple[str, str]]]:
    """Return the routes of all dead-letter topics, cached for the current second.

    Permissions are checked for every request and listed topic, so the catalog is asked at most once a second.
    """
    return internals(store).pipes.dead_letter_routes()


forget_dead_letter_routes = _dead_letter_routes.cache_clear


def visible_pipes(store: Store, caller: Caller, pipes: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the pipes that the caller may see, without the topic names and paths that it may not see.

    A stopped pipe's reason quotes its source's records, so a pipe is shown only if the caller may read the source.
    """
    return [
        _redact_pipe(store, caller, pipe)
        for pipe in pipes
        if may_see_reader(caller, [pipe["source"]], [pipe["target"]])
    ]


def _redact_pipe(store: Store, caller: Caller, pipe: Mapping[str, Any]) -> dict[str, Any]:
    return hide_location(store, hide_dead_letter(caller, pipe, f"{pipe['name']}.dead"))


def list_pipes(store: Store, caller: Caller) -> list[dict[str, Any]]:
    return visible_pipes(store, caller, [pipe.to_dict() for pipe in store.pipes()])


def find_pipe(store: Store, caller: Caller, name: Any, operation: str | None = None) -> dict[str, Any]:
    """Describe a pipe, after authorizing `operation` on its target. Without one, the caller need only see the pipe."""
    return _redact_pipe(store, caller, _authorized_pipe(store, caller, name, operation))


def _authorized_pipe(store: Store, caller: Caller, name: Any, operation: str | None) -> dict[str, Any]:
    pipes = {info.name: info.to_dict() for info in store.pipes()}
    if (pipe := pipes.get(check_name(name, "pipe"))) is None:
        raise pipe_not_found_error(name, [info["name"] for info in visible_pipes(store, caller, pipes.values())])
    if operation is None:
        caller.require(PERMISSION_FOR["pipe.list"], pipe["source"], named=False)
        caller.require(ANY, pipe["target"], named=False)
    else:
        caller.authorize(operation, pipe["target"], named=False)
    return pipe


def preview(topic: Topic, rescue: bool) -> dict[str, Any]:
    """The columns that a JSON pipe would infer from a topic's first records."""
    if topic.schema is not None:
        raise SchemaMismatch(f"topic {topic.name!r} already has columns; a pipe decodes a topic without a schema")
    partitions = [bounds for bounds in topic.offsets() if bounds.end > bounds.start][:8]
    end_offsets = {
        bounds.partition: min(bounds.end, bounds.start + _PREVIEW_RECORDS // len(partitions)) for bounds in partitions
    }
    values: list[bytes] = []
    size = 0
    start_offsets = {bounds.partition: bounds.start for bounds in partitions}
    batches = topic.read(start_offsets, end_offsets, ["value"], partitions=list(end_offsets)) if partitions else ()
    for batch in batches:
        batch_values = batch.column(0).drop_null().to_pylist()
        values += [value for value in batch_values if (size := size + len(value)) <= _PREVIEW_BYTES]
        if size > _PREVIEW_BYTES:
            break
    sample = Decoder(Decoding(), rescue=rescue).decode(pa.array(values, pa.binary()))
    return {
        "columns": [{"name": field.name, "type": str(field.type)} for field in sample.schema],
        "sampled": len(values),
        "rejected": len(sample.rejected),
        "rescued": len(sample.columns[-1].drop_null()) if rescue else 0,
        "problem": sample.rejected[min(sample.rejected)] if sample.rejected else None,
    }
