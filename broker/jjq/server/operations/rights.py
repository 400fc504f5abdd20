"""Permission checks for operations that affect topics other than the one they name."""

import functools
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from jjq.api.backend import RedactionStep
from jjq.api.consume.channel import Channel
from jjq.api.redaction import erase_replaced_hint
from jjq.api.topic import Topic
from jjq.api.vacuum import check_vacuum
from jjq.base.checks import check_bool
from jjq.errors import Forbidden
from jjq.history.run_ids import RunId
from jjq.history.versions import ANY_VERSION, Version
from jjq.model import TopicRow, Where, check_name, is_replaced, visible_name
from jjq.reports import VacuumReport
from jjq.server.auth.guard import PERMISSION_FOR, Caller
from jjq.server.operations.internals import AppendOnlyName, dead_letter_use, internals
from jjq.server.operations.jobs import may_see_reader
from jjq.server.operations.pipes import forget_dead_letter_routes
from jjq.store import Store


def get_channel(
    store: Store, caller: Caller, topic: Any, name: Any, *, create: bool, settings: Mapping[str, Any]
) -> Channel:
    """Call `Store.channel`. Creating the topic or choosing a dead-letter topic requires write permission on it."""
    permission = PERMISSION_FOR["push"]
    if create and isinstance(topic, str) and not caller.can(permission, topic):
        # This caller may not create the topic, so raise TopicNotFound if it is missing.
        store.topic(topic)
    if settings.get("dead_letter") is not None:
        check_name(settings["dead_letter"], "topic")
    settings = _with_dead_letter(
        store, caller, check_name(topic, "topic"), check_name(name, "channel"), create, settings
    )
    channel = store.channel(topic, name, create=create, **settings)
    if "dead_letter" in settings:
        forget_dead_letter_routes()
    return channel


def _with_dead_letter(
    store: Store, caller: Caller, topic: str, name: str, create: bool, settings: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Authorize the dead-letter topic that a channel's settings put to use, and return the settings to apply.

    The caller needs write permission on that topic, unless the topic has a default name and belongs to this channel.
    For a caller without admin, the topic's name is marked as append-only, so that the channel cannot alter its schema.
    """
    use = dead_letter_use(store, topic, name, create, settings)
    if use is None or caller.can(PERMISSION_FOR["topic.alter"], use.topic):
        return settings
    if not caller.can(PERMISSION_FOR["push"], use.topic) and not (use.is_default and use.is_own()):
        caller.require(
            PERMISSION_FOR["push"], use.topic, named=use.is_default or settings.get("dead_letter") == use.topic
        )
    return {**settings, "dead_letter": AppendOnlyName(use.topic)}


def check_may_write_as(store: Store, caller: Caller, writer_id: Any) -> None:
    """Require write permission on all of a writer's topics, since a higher batch ID would block its owner."""
    topics = internals(store).writer_topics(writer_id) if isinstance(writer_id, str) else ()
    if not all(caller.can(PERMISSION_FOR["commit"], topic) for topic in topics):
        raise Forbidden(
            f"token {caller.name!r} lacks write permission for topics of writer {writer_id!r}; use another writer_id"
        )


def check_may_resume(caller: Caller, writer_id: str, run_id: str) -> None:
    """Require read permission on the source topics whose offsets a writer's last commit has recorded in `run_id`.

    A commit without offsets reveals only IDs, so it is allowed. The reader needs it to explain why it cannot resume.
    """
    record = RunId.parse(run_id).query
    if record is None or caller.can(PERMISSION_FOR["writer.list"], None):
        return
    sources = record.info.sources
    if not sources or not all(caller.can(PERMISSION_FOR["read"], topic.name) for topic in sources):
        raise Forbidden(f"token {caller.name!r} lacks read permission for the sources of writer {writer_id!r}")


def check_former_name(caller: Caller, operation: str, topic: TopicRow) -> None:
    """For a replaced topic, also require the permission on its former name, so that a rename does not publish it."""
    if is_replaced(topic.name):
        try:
            caller.require(PERMISSION_FOR[operation], topic.last_visible_as, named=False)
        except Forbidden as error:
            raise Forbidden(f"the replaced topic keeps the permissions of its former name: {error.message}") from None


def visible_versions(store: Store, caller: Caller, topic: Topic, versions: list[Version]) -> list[Version]:
    """Return a table's versions, without the details from former topic names that the caller may not read.

    A version from before a rename keeps its writer only if the caller may read the former name. A version of a replaced
    topic whose name the caller may not read is also marked as unreadable.

    Only a replaced topic that is still retained records a former name. Where the name is unknown, the writer is shown
    only to a caller that may read every topic.
    """
    if caller.can(PERMISSION_FOR["read"], None) or not any(
        v.writer or (v.readable and v.topic_id != topic.id) for v in versions
    ):
        return versions
    all_versions = topic.versions(up_to=ANY_VERSION)
    if not any(version.operation == "rename" for version in all_versions):
        return versions
    may_read: dict[str, bool] = {}
    for row in internals(store).topic_rows({version.topic_id for version in all_versions if version.readable}):
        if is_replaced(row.name):
            may_read[row.id] = caller.can(PERMISSION_FOR["read"], row.last_visible_as)
    visible_numbers = set()
    seen_topic_ids = set()
    is_shown = True
    for version in all_versions:  # newest first
        if version.topic_id not in seen_topic_ids:  # the topic's last version, under the name that it last had
            seen_topic_ids.add(version.topic_id)
            is_shown = may_read.get(version.topic_id, is_shown)
        if is_shown:
            visible_numbers.add(version.version)
        is_shown &= version.operation != "rename"
    return [
        replace(
            version,
            writer=version.writer if version.version in visible_numbers else None,
            readable=version.readable and may_read.get(version.topic_id, True),
        )
        for version in versions
    ]


def writers_shown_from(caller: Caller, topic: Topic) -> int:
    """Return the time from which a caller may see a table's writers, whose names can have a former topic name."""
    if caller.can(PERMISSION_FOR["read"], None):
        return 0
    renames = (version for version in topic.versions(up_to=ANY_VERSION) if version.operation == "rename")
    return max((version.timestamp for version in renames), default=0)


def revert_topic(store: Store, caller: Caller, name: Any, force: Any) -> Topic:
    """Call `Store.revert_topic`, for a caller that has been authorized on the current name."""
    return internals(store).revert_topic(
        store,
        check_name(name, "topic"),
        check_bool(force, "force"),
        lambda old_topic: check_former_name(caller, "topic.revert", old_topic),
    )


def redact(
    store: Store, caller: Caller, name: str, where: Where, columns: list[str] | None, only_count: bool
) -> Iterator[RedactionStep]:
    """Return the steps of `Store.redact`, for a caller that has been authorized on the topic.

    The same permission is required on the other topics that hold its records, since even a count reveals their values.
    """

    def authorize_copy(row: TopicRow) -> None:
        copy_name = visible_name(row.name)
        try:
            caller.require(PERMISSION_FOR["topic.redact"], copy_name, named=False)
        except Forbidden as error:
            raise Forbidden(
                f"the redaction must also cover the dead letters of topic {name!r}: {error.message}; use a token with "
                "admin permission on its dead-letter topics too"
            ) from None
        try:
            check_former_name(caller, "topic.redact", row)
        except Forbidden as error:
            raise Forbidden(error.message, hint=erase_replaced_hint(copy_name)) from None

    return internals(store).redact(name, where, columns, only_count, authorize_copy)


def vacuum(store: Store, caller: Caller, name: Any, hours: Any, force: Any) -> VacuumReport:
    """Call `Store.vacuum` for a caller that has been authorized on the topic, and hide the names that it may not see."""
    return internals(store).vacuum(*check_vacuum(name, hours, force), functools.partial(may_see_reader, caller))


def rename_topic(store: Store, caller: Caller, name: Any, new_name: Any) -> Topic:
    """Call `Store.rename_topic` with admin on both names."""
    for topic in (name, new_name):
        caller.require(PERMISSION_FOR["topic.rename"], topic if isinstance(topic, str) else None)
    caller.audit("topic.rename", check_name(name, "topic"), new_name=check_name(new_name, "topic"))
    caller.audit("topic.create", new_name)
    return store.rename_topic(name, new_name)
