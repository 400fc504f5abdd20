"""Moves records that have used all their attempts to a dead-letter topic.

One transaction adds the record to that topic and removes it from the channel, so it arrives exactly once.
"""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access import objects
from jjq.access.read_point import last_redacted
from jjq.access.stage import CommitRequest
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.channels import ChannelState
from jjq.catalog.leases import Lease
from jjq.catalog.objects import copy_references
from jjq.catalog.rows import Positions, Statements, topic_row
from jjq.columns.casting import conform
from jjq.columns.deferral import NOT_BEFORE, HeaderPairs
from jjq.columns.headers import headers_array
from jjq.columns.records import METADATA
from jjq.engine.channels import dead_letter_topics
from jjq.engine.channels.dead_letter_topics import EARLIER_TOPICS, PREFIX
from jjq.engine.channels.lookahead import rows_at
from jjq.engine.channels.open_channels import open_channels
from jjq.engine.channels.removed_records import finish_removed
from jjq.engine.write import staging
from jjq.errors import InvalidArgument, RecordTooLarge, SchemaMismatch
from jjq.model import ChannelRow, TopicRow, is_id
from jjq.storage.context import Context

_log = logging.getLogger("jjq.channel")


def bury(
    context: Context, topic: Topic, channel: ChannelRow, state: ChannelState, leases: Sequence[Lease], now: int
) -> None:
    """Moves exhausted leases to the dead-letter topic. If two consumers race, only one succeeds."""
    while True:
        try:
            return _bury_once(context, topic, channel, state, leases, now)
        except _RedactedMeanwhile:
            topic.refresh()


def _bury_once(
    context: Context, topic: Topic, channel: ChannelRow, state: ChannelState, leases: Sequence[Lease], now: int
) -> None:
    source_row = topic.row  # before the records are read
    tables: list[pa.Table] = []
    headers: list[HeaderPairs] = []
    intact_leases: list[Lease] = []
    removed_by_partition: dict[int, dict[int, Lease]] = {}
    for lease, rows in zip(
        leases, rows_at(topic, ((lease.partition, lease.offsets()) for lease in leases)), strict=True
    ):
        batches = list(rows)
        missing_offsets = set(lease.offsets()).difference(*(batch.column("_offset").to_pylist() for batch in batches))
        if missing_offsets:
            removed_by_partition.setdefault(lease.partition, {}).update(dict.fromkeys(missing_offsets, lease))
            continue  # the rest of the lease is immediately due again
        intact_leases.append(lease)
        tables += [pa.Table.from_batches([batch]) for batch in batches]
        headers += [*_dead_letter_headers(batch, replace(channel, topic_id=topic.id), lease) for batch in batches]
    for partition, leases_by_offset in removed_by_partition.items():
        finish_removed(topic, open_channels(context.catalog.driver).requests, state, partition, leases_by_offset, now)
    if intact_leases:
        table = pa.concat_tables([conform(rows, tables[-1].schema) for rows in tables])  # the last schema is the newest
        channel = state.row()  # another process may have chosen another topic
        target = dead_letter_topics.find_or_create(context, topic, channel)
        try:
            _move_records(context, source_row, target, channel, state, intact_leases, table, headers, now)
        except (SchemaMismatch, RecordTooLarge) as error:
            has_lower_limit = target.config.max_record_bytes < topic.config.max_record_bytes
            if target.schema == topic.schema and not has_lower_limit and not target.key:
                raise  # a new topic would refuse them too
            channel = _divert_to_new_topic(context, channel, state, error)
            target = dead_letter_topics.find_or_create(context, topic, channel)
            _move_records(context, source_row, target, channel, state, intact_leases, table, headers, now)


def _divert_to_new_topic(context: Context, channel: ChannelRow, state: ChannelState, error: Exception) -> ChannelRow:
    """Switches a channel to a new dead-letter topic, and returns the channel's updated row.

    Otherwise the records that the old topic refuses would block their keys forever.
    """
    if (current_row := state.row()).dead_letter != channel.dead_letter:
        return current_row  # another consumer was first
    name = dead_letter_topics.default_name(context, channel.topic, channel.name, unused=True)
    state.alter(current_row.ack_timeout_us, current_row.max_attempts, name, state.is_append_only())
    _log.warning(
        "topic %r cannot hold the dead letters of channel %r of topic %r (%s); they now go to topic %r",
        channel.dead_letter,
        channel.name,
        channel.topic,
        error,
        name,
    )
    return replace(current_row, dead_letter=name)


def _move_records(
    context: Context,
    topic: TopicRow,
    target: Topic,
    channel: ChannelRow,
    state: ChannelState,
    leases: Sequence[Lease],
    table: pa.Table,
    headers: Sequence[HeaderPairs],
    now: int,
) -> None:
    """Appends `table` to the dead-letter topic `target`, and finishes the `leases` in the same transaction.

    `topic` is the source's row from before `table` was read. Raises _RedactedMeanwhile.
    """
    if target.key:
        raise SchemaMismatch("it is keyed")
    merge_schema = topic.schema is not None and target.schema is not None
    merge_schema = merge_schema and dead_letter_topics.may_alter(
        context, topic.name, target.row, append_only=state.is_append_only()
    )
    dead_letter_topics.convert_json_columns(context, channel, target, table.schema)
    digests = list(map(_object_digest, headers))
    if any(name == PREFIX + EARLIER_TOPICS for pairs in headers for name, _ in pairs):
        # A redaction must still find these letters after the topic in between has been deleted.
        context.catalog.driver.run("copy_letter_routes", durable=True, old=topic.id, new=target.id)

    def remove_from_channel(tx: Statements, positions: Positions) -> None:
        current_row = tx.row("topic_by_id", id=topic.id)
        if current_row is None or last_redacted(topic_row(current_row)) != last_redacted(topic):
            raise _RedactedMeanwhile
        if not state.finish_as_dead(tx, leases, now):
            raise _BuriedByAnother
        copy_references(tx, topic.id, target.id, 0, positions[target.name][0][0], digests, now)

    with staging.EngineStage(context, inline_bytes=staging.INLINE_BYTES) as stage:
        stage.write(
            target,
            table.drop_columns(list(METADATA)),
            partition=0,
            keys=table.column("_key"),
            headers=headers_array(headers),
            timestamps=table.column("_timestamp") if target.config.timestamps == "producer" else None,
            merge_schema=merge_schema,
        )
        files = stage.finish()
    try:
        staging.commit(context, CommitRequest(files), remove_from_channel, state.scope)
    except _BuriedByAnother:
        context.sink.discard(files)
        return
    except BaseException:
        context.sink.discard(files)
        raise
    first_lease = leases[0]
    _log.info(
        "channel %r of topic %r gave up on %s, the first at offset %d of partition %d after %s (%r); moved to topic %r",
        channel.name,
        topic.name,
        counted(len(headers), "record"),
        first_lease.start,
        first_lease.partition,
        counted(first_lease.attempts, "attempt"),
        first_lease.reason,
        target.name,
    )


class _BuriedByAnother(Exception):
    """Rolls the transaction back."""


class _RedactedMeanwhile(Exception):
    """Rolls the transaction back, because the letters may have values that a redaction has erased since the read."""


def _object_digest(headers: HeaderPairs) -> str | None:
    """The hash of the large object that a record refers to, if any."""
    if reference := next((value for name, value in headers if name == objects.HEADER), None):
        with contextlib.suppress(InvalidArgument):
            return objects.digest_of(reference)
    return None


def _dead_letter_headers(batch: pa.RecordBatch, channel: ChannelRow, lease: Lease) -> Iterator[HeaderPairs]:
    """Each record's own headers, followed by its source position and the reason for the failure."""
    timestamps = batch.column("_timestamp").cast(pa.int64()).to_pylist()
    offsets = batch.column("_offset").to_pylist()
    for headers, offset, timestamp in zip(batch.column("_headers").to_pylist(), offsets, timestamps, strict=True):
        source_fields = {
            "topic": channel.topic,
            "topic-id": channel.topic_id,
            "partition": lease.partition,
            "offset": offset,
            "timestamp": timestamp,
            "channel": channel.name,
            "attempts": lease.attempts,
            "reason": lease.reason or "unknown",
        }
        all_headers = [(header["key"], header["value"]) for header in headers or ()]
        if earlier_ids := _earlier_topic_ids(all_headers):
            source_fields[EARLIER_TOPICS] = earlier_ids
        user_headers = [pair for pair in all_headers if not pair[0].startswith(PREFIX) and pair[0] != NOT_BEFORE]
        yield [*user_headers, *((PREFIX + name, str(value).encode()) for name, value in source_fields.items())]


def _earlier_topic_ids(headers: HeaderPairs) -> str:
    """Returns the IDs of the topics from which a record has come as a dead letter, separated by spaces."""
    values = (value or b"" for name, value in headers if name in (PREFIX + EARLIER_TOPICS, PREFIX + "topic-id"))
    words = b" ".join(values).decode(errors="replace").split()
    return " ".join(sorted(set(filter(is_id, words))))
