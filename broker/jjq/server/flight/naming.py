"""Flight actions that replace and rename topics, declare namespaces and store views."""

from typing import Any

from jjq import wire
from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, check_bool, check_int
from jjq.errors import InvalidArgument
from jjq.format.changed_offsets import ChangedBlock, ChangedRange
from jjq.history.continuation import CopiedPartition
from jjq.history.stream_state import StreamState
from jjq.history.swap_record import BackdatedRange
from jjq.history.versions import ANY_VERSION
from jjq.model import PartitionOffsets, TopicOffsets, check_name
from jjq.scans import past
from jjq.scans.listing import list_versions
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.flight.actions import MAX_RANGES, FlightCall, action, check_list, check_object, pack_topic
from jjq.server.flight.staging import staged_files
from jjq.server.operations import rights
from jjq.server.operations.internals import stored_views


def _forget_and_pack(call: FlightCall, topic: Topic) -> dict[str, Any]:
    call.state.forget_topic(topic.id)
    call.state.forget_staged(topic.id)
    return pack_topic(topic.row)


@action
def draft_topic(
    call: FlightCall, name: Any, mode: Any, partitions: Any = None, schema: bytes | None = None, settings: Any = None
) -> dict[str, Any]:
    """Create a hidden topic for `swap_topic`."""
    call.caller.authorize("topic.create", name)
    options = check_object(settings, "settings")
    draft = call.store.draft_topic(name, mode=mode, partitions=partitions, schema=wire.unpack_schema(schema), **options)
    return pack_topic(draft.row)


@action
def begin_copy(
    call: FlightCall,
    topic_id: Any,
    copied: Any,
    removed: Any = None,
    is_strict: Any = False,
    block_count: Any = None,
    blocks: Any = None,
) -> None:
    """Describe a correction to its empty draft. `copied` has six numbers for each partition.

    `block_count` counts all blocks of its bitmaps, and `blocks` has those that `add_changed_blocks` has not stored.
    """
    draft = call.topic("commit", topic_id)
    copied_ranges = []
    for entry in check_list(copied, "copied"):
        if len(check_list(entry, "copied")) != len(CopiedPartition._fields):
            raise InvalidArgument(f"copied must be a list of {', '.join(CopiedPartition._fields)}")
        copied_ranges.append(
            CopiedPartition(
                *(
                    # Only `first_changed` may be -1. The minimum of the other fields is 0.
                    check_int(n, name, -(name == "first_changed"))
                    for n, name in zip(entry, CopiedPartition._fields, strict=True)
                )
            )
        )
    draft.begin_copy(
        copied_ranges,
        None if removed is None else check_int(removed, "removed"),
        check_bool(is_strict, "is_strict"),
        None if block_count is None else check_int(block_count, "block_count"),
        [] if blocks is None else _check_blocks(call, draft, blocks),
    )


def _check_range(numbers: object) -> ChangedRange:
    if len(values := check_list(numbers, "a range")) != len(ChangedRange._fields):
        raise InvalidArgument(f"a range must be a list of {', '.join(ChangedRange._fields)}")
    return ChangedRange(*map(check_int, values, ChangedRange._fields, strict=False))


def _check_blocks(call: FlightCall, draft: Topic, entries: object) -> list[ChangedBlock]:
    # A feed reports these rows as deleted or updated, which a caller that may only append must not cause.
    call.caller.require(PERMISSION_FOR["topic.replace"], draft.name, named=False)
    blocks = []
    for entry in check_list(entries, "blocks"):
        changed_range = _check_range(check_list(entry, "a block")[:-2])
        blocks.append(ChangedBlock(changed_range, *entry[-2:]))
        blocks[-1].check()
    return blocks


@action
def add_changed_blocks(call: FlightCall, topic_id: Any, blocks: Any) -> None:
    """Store some of a correction's bitmaps with its draft. A block is a range's five numbers and two bitmaps."""
    draft = call.topic("commit", topic_id)
    draft.add_changed_blocks(_check_blocks(call, draft, blocks))


@action
def changed_ranges(call: FlightCall, topic_id: Any) -> list[list[int]] | None:
    """List the `partition, start, end, removed, updated` of the blocks of the correction that created a topic."""
    ranges = call.topic("read", topic_id).changed_ranges()
    return None if ranges is None else list(map(list, ranges))


@action
def changed_blocks(call: FlightCall, topic_id: Any, ranges: Any) -> list[list[int | bytes]]:
    """Return some distinct `changed_ranges`, each followed by its bitmaps of removed and updated offsets."""
    topic = call.topic("read", topic_id)
    checked_ranges = list(map(_check_range, check_list(ranges, "ranges")))
    if len(set(checked_ranges)) < len(checked_ranges) or len(checked_ranges) > MAX_RANGES:
        raise InvalidArgument(f"ranges must have at most {MAX_RANGES} ranges, and none twice")
    return [block.to_fields() for block in topic.changed_blocks(checked_ranges)]


@action
def note_backdated(call: FlightCall, topic_id: Any, spans: Any, if_carried: Any = False) -> None:
    """Tell a draft which rows are out of the order of time. Each `partition, start, end` counts back from the end."""
    draft = call.topic("commit", topic_id)
    ranges = []
    for entry in check_list(spans, "spans"):
        numbers = [check_int(number, "spans", -MAX_INT) for number in check_list(entry, "spans")]
        if len(numbers) != len(BackdatedRange._fields):
            raise InvalidArgument("spans must be a list of partition, start, end")
        ranges.append(BackdatedRange(*numbers))
    draft.note_backdated(ranges, check_bool(if_carried, "if_carried"))


@action
def swap_topic(
    call: FlightCall,
    name: Any,
    expected_id: Any = None,
    expected: Any = None,
    writer_id: Any = None,
    batch_id: Any = None,
    query_id: Any = None,
    run_id: Any = None,
    staged: Any = None,
    change: Any = None,
    details: Any = None,
) -> dict[str, Any]:
    """Give a draft its name. `expected` has the old topic's `partition, start, end, lineage`."""
    call.caller.authorize("topic.replace", name)
    rights.check_may_write_as(call.store, call.caller, writer_id)
    offsets = None
    if expected is not None:
        rows = [
            [check_int(n, "an offset") for n in check_list(row, "offsets")] for row in check_list(expected, "expected")
        ]
        if any(len(row) != 4 for row in rows):
            raise InvalidArgument("expected must be a list of partition, start, end, lineage")
        offsets = TopicOffsets(expected_id, name, tuple(PartitionOffsets(*row) for row in rows))
    batch = {"writer_id": writer_id, "batch_id": batch_id, "query_id": query_id, "run_id": run_id}
    files = [] if staged is None else staged_files(call, staged)
    topic = call.store.swap_topic(name, expected=offsets, staged=files, change=change, details=details, **batch)
    return _forget_and_pack(call, topic)


@action
def revert_topic(call: FlightCall, name: Any, force: Any = False) -> dict[str, Any]:
    call.caller.authorize("topic.revert", name)
    return _forget_and_pack(call, rights.revert_topic(call.store, call.caller, name, force))


@action
def versions(call: FlightCall, topic_id: Any, count: Any = None, newest: Any = None) -> list[dict[str, Any]]:
    """List the last `count` versions of a topic's table up to the number `newest`.

    Without `newest`, a caller that may write first records a version for the latest pushes.
    """
    topic = call.topic("read", topic_id)
    if newest is None and call.can("push", topic.name):
        history, _ = list_versions(topic, count, record=True)  # the client warns of newer records
    else:
        history = topic.versions(count, up_to=ANY_VERSION if newest is None else newest)
    history = rights.visible_versions(call.store, call.caller, topic, history)
    return [
        version.to_dict() | {"places": list(map(list, version.places)), "start_sum": version.start_sum}
        for version in history
    ]


@action
def find_replaced(call: FlightCall, topic_id: Any, by: Any, value: Any) -> list[str]:
    """List the IDs of a table's replaced topics by `id` prefix, by `time`, or by the `original` that they copy."""
    return past.find_replaced(call.topic("topic.describe", topic_id), by, value)


@action
def version_details(call: FlightCall, topic_id: Any, oldest: Any = 0, statement_id: Any = None) -> list[list[Any]]:
    """List the number, command, inserted, updated and deleted rows, and statement ID of versions from `oldest` on."""
    details_by_number = call.topic("read", topic_id).version_details(oldest, statement_id)
    return [[number, *details] for number, details in details_by_number.items()]


@action
def set_following(call: FlightCall, topic_id: Any, subscriber: Any, follows: Any, stream: Any = None) -> None:
    """Let a replacement move a subscriber to the new topic, or undo that, and store the state of its stream."""
    call.topic("subscriber.use", topic_id).set_following(
        check_name(subscriber, "subscriber"),
        check_bool(follows, "follows"),
        None if stream is None else StreamState.from_text(stream),
    )


@action
def erase_replaced(call: FlightCall, name: Any) -> bool:
    call.caller.authorize("topic.erase", name)
    return call.store.erase_replaced(name)


@action
def vacuum(call: FlightCall, name: Any, hours: Any, force: Any = False) -> dict[str, Any]:
    call.caller.authorize("topic.erase", name)
    return rights.vacuum(call.store, call.caller, name, hours, force).to_dict()


@action
def rename_topic(call: FlightCall, name: Any, new_name: Any) -> dict[str, Any]:
    return _forget_and_pack(call, rights.rename_topic(call.store, call.caller, name, new_name))


@action
def namespaces(call: FlightCall) -> list[str]:
    return [name for name in call.store.namespaces() if call.can("topic.list", f"{name}.*")]


@action
def set_namespace(call: FlightCall, name: Any, declared: Any) -> bool:
    """Declare a namespace, or undo that."""
    call.caller.authorize("namespace.alter", f"{check_name(name, 'topic')}.*")
    return call.store.create_namespace(name) if check_bool(declared, "declared") else call.store.delete_namespace(name)


@action
def views(call: FlightCall) -> list[str]:
    return [name for name in stored_views(call.store).names() if call.can("topic.list", name)]


@action
def view(call: FlightCall, name: Any) -> dict[str, Any] | None:
    """Return a view's definition. Its tables need their own permissions."""
    call.caller.authorize("read", name)
    return stored_views(call.store).get(name)


@action
def put_view(call: FlightCall, name: Any, definition: Any, mode: Any) -> bool:
    call.caller.authorize("view.alter", name)
    return stored_views(call.store).put(name, definition, mode)


@action
def rename_view(call: FlightCall, name: Any, new_name: Any) -> bool:
    for view_name in (name, new_name):
        call.caller.authorize("view.alter", view_name)
    return stored_views(call.store).rename(name, new_name)


@action
def delete_view(call: FlightCall, name: Any) -> bool:
    call.caller.authorize("view.alter", name)
    return stored_views(call.store).delete(name)
