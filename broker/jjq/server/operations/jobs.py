"""The rule for what a caller may know of queries, exports, pipes and consumers."""

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from jjq.api.jobs import HIDDEN_NAME, JobStats, ReaderStats, reader_topics
from jjq.model import EPHEMERAL
from jjq.server.auth.guard import PERMISSION_FOR, Caller
from jjq.server.operations.reports import hide_location
from jjq.store import Store


def may_see_reader(caller: Caller, sources: Collection[str], targets: Collection[str]) -> bool:
    """Return whether the caller may see a reader with these sources and targets.

    The caller must be able to read all sources, and know of all targets, because even a name can reveal a topic.
    """
    if not all(caller.can(PERMISSION_FOR["stats"], name) for name in sources):
        return False
    if not all(caller.can(PERMISSION_FOR["topic.list"], name) for name in targets):
        return False
    return bool(sources) or any(caller.can(PERMISSION_FOR["stats"], name) for name in targets)


def hide_dead_letter(caller: Caller, description: Mapping[str, Any], default: str) -> dict[str, Any]:
    """Hide the name of a dead-letter topic on which the caller has no permission. The `default` name is no secret."""
    name = description["dead_letter"]
    if name is None or re.fullmatch(rf"{re.escape(default)}(-\d+)?", name):
        return dict(description)
    if caller.can(PERMISSION_FOR["topic.list"], name):
        return dict(description)
    return {key: _without_name(value, name) for key, value in description.items()} | {"dead_letter": HIDDEN_NAME}


def visible_channel(caller: Caller, channel: Mapping[str, Any]) -> dict[str, Any]:
    return hide_dead_letter(caller, channel, _channel_dead_letter(channel["topic"], channel["name"]))


def _channel_dead_letter(topic: str, channel: str) -> str:
    return f"{topic.removesuffix(EPHEMERAL)}.{channel.removesuffix(EPHEMERAL)}.dead"


def _default_dead_letter(reader: JobStats | ReaderStats) -> str:
    if reader["kind"] == "channel":
        return _channel_dead_letter(reader["sources"][0]["topic"], reader["name"])
    return f"{reader['name']}.dead"


def _without_name(value: Any, topic: str) -> Any:
    """Remove a topic's name from the messages that quote it."""
    if isinstance(value, str):
        return value.replace(repr(topic), HIDDEN_NAME)
    if isinstance(value, list):
        return [_without_name(element, topic) for element in value]
    if isinstance(value, dict):
        return {key: _without_name(element, topic) for key, element in value.items()}
    return value


def visible_jobs(caller: Caller, jobs: Iterable[JobStats | ReaderStats]) -> list[JobStats | ReaderStats]:
    """Keep the entries of `jobs` or `readers` that the caller may see."""
    if caller.can(PERMISSION_FOR["stats"], None):
        return list(jobs)
    shown_jobs = [job for job in jobs if may_see_reader(caller, *reader_topics(job))]
    return [hide_dead_letter(caller, job, _default_dead_letter(job)) for job in shown_jobs]


def visible_readers(store: Store, caller: Caller, readers: Iterable[ReaderStats]) -> list[ReaderStats]:
    """Keep the readers that the caller may see, and hide the store's location in the reason for a pipe's stop."""
    return [
        hide_location(store, reader) if reader["kind"] == "pipe" else reader for reader in visible_jobs(caller, readers)
    ]
