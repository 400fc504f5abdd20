"""Flight streams: DoGet for reading, DoPut for pushing and staging."""

import contextlib
import functools
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.access import outcomes
from jjq.api.produce.received import append, append_to_partitions, append_value
from jjq.api.topic import Topic
from jjq.base.checks import check_bool, check_int, counted, short_repr
from jjq.columns.evolution import can_represent
from jjq.columns.schema import RAW_SCHEMA
from jjq.columns.views import buffer_bytes
from jjq.errors import InvalidArgument, JjqError, SchemaMismatch, TopicDeleted
from jjq.format.projection import output_schema
from jjq.format.requests import Append, MorePartitions
from jjq.format.sealed import BATCH_BYTES
from jjq.model import PositionRange, Slice, visible_name
from jjq.server.flight import objects
from jjq.server.flight.actions import MAX_RANGES, FlightCall, check_list, check_strings, report_error
from jjq.server.flight.row_appends import append_rows
from jjq.server.flight.sessions import raise_unknown_outcome
from jjq.server.flight.staging import stage_of
from jjq.server.memory import Reservation
from jjq.server.operations.batches import check_batch, check_rows
from jjq.server.operations.internals import InconclusiveSearch, find_resent
from jjq.server.operations.limits import check_limit
from jjq.wire import Ticket

MAX_TARGET_BYTES = 16 << 20
_READ_OPTIONS = ("start", "end", "columns", "metadata", "partitions")


def _topic_name(descriptor: flight.FlightDescriptor) -> str:
    if len(descriptor.path) != 1:
        raise InvalidArgument("a path must name exactly one topic")
    return str(descriptor.path[0].decode(errors="replace"))


def plan_read(call: FlightCall, descriptor: flight.FlightDescriptor) -> tuple[pa.Schema, Ticket, bool]:
    """Return a read's schema and ticket, and whether the client accepts one endpoint per broker.

    The descriptor is a topic path, or a command with `topic` or `topic_id` and the arguments of `Topic.read`.
    """
    args = {"topic": _topic_name(descriptor)} if descriptor.path else wire.decode(descriptor.command or b"")
    if not isinstance(args, Mapping):
        raise InvalidArgument("a command must be an object with a topic and read options")
    options = wire.check_protocol(args)
    name = options.pop("topic", None)
    topic_id = options.pop("topic_id", None)
    topic = call.topic_by_name("read", name) if topic_id is None else call.topic("read", topic_id)
    sharded = check_bool(options.pop("sharded", False), "sharded")
    unknown_options = [option for option in options if option not in _READ_OPTIONS]
    if unknown_options:
        raise InvalidArgument(f"unknown read option {unknown_options[0]!r}; expected {', '.join(_READ_OPTIONS)}")
    for option in ("columns", "metadata"):
        if options.get(option) is not None:
            check_strings(options[option], option)
    if options.get("partitions") is not None:
        check_list(options["partitions"], "partitions")
    topic.refresh()  # the ticket fixes the schema
    user_schema, metadata, slices = topic.plan_read(**options)
    ticket = Ticket(topic.id, wire.ranges_of(slices), user_schema, metadata, BATCH_BYTES)
    return output_schema(user_schema, metadata), ticket, sharded


def read(call: FlightCall, ticket: Ticket) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    """Stream a ticket's batches from the segments at the client's pace."""
    topic = call.topic("read", ticket.topic_id)
    if len(ticket.ranges) > MAX_RANGES:
        raise InvalidArgument(f"a ticket is limited to {MAX_RANGES:,} ranges")
    metadata = topic.check_metadata(ticket.metadata)
    topic.retry_schema(lambda: check_columns(topic, ticket.schema))
    name = visible_name(topic.name)
    slices = [Slice(topic.id, name, r.partition, r.start, r.end, r.lineage, 0) for r in ticket.ranges]
    target_bytes = min(max(ticket.target_bytes, 1), MAX_TARGET_BYTES)
    batches = call.store.read_slices(slices, metadata=metadata, schema=ticket.schema, target_bytes=target_bytes)
    return output_schema(ticket.schema, metadata), stream_while_permitted(call, topic, batches)


def stream_while_permitted(
    call: FlightCall, topic: Topic, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        if not call.can("read", None):  # during a long read, the token can be revoked or the topic renamed
            call.refreshed_topic("read", topic.id)
        _refuse_if_stopping(call)
        yield batch


def _refuse_if_stopping(call: FlightCall) -> None:
    if call.state.stopping:
        raise flight.FlightUnavailableError("the broker is stopping")


def check_columns(topic: Topic, schema: pa.Schema) -> None:
    """Raise SchemaMismatch unless `schema` has only columns of the topic, each once and with a compatible type.

    Unknown columns would be filled with nulls, without a memory bound.
    """
    types = {field.name: field.type for field in (RAW_SCHEMA if topic.schema is None else topic.schema)}
    # `pop` removes each matched column, so that a repeated column counts as unknown.
    bad_field = next(
        (field for field in schema if field.name not in types or not can_represent(types.pop(field.name), field.type)),
        None,
    )
    if bad_field is not None:
        raise SchemaMismatch(
            f"ticket column {short_repr(bad_field.name)} of type {short_repr(str(bad_field.type))} does not match topic "
            f"{topic.name!r}; "
            "get a ticket with GetFlightInfo"
        )


class FlightUpload(NamedTuple):
    """The two directions of a DoPut.

    A message's memory is reserved only while the broker works on it, never while the broker waits for the client.
    """

    call: FlightCall
    reader: flight.MetadataRecordBatchReader
    writer: flight.FlightMetadataWriter
    memory: Reservation

    def chunks(self) -> Iterator[tuple[pa.RecordBatch | None, pa.Buffer | None]]:
        """Yield each validated batch with its metadata."""
        settings = self.call.state.settings
        while True:
            try:
                chunk = self.reader.read_chunk()
            except StopIteration:
                return
            batch = chunk.data
            metadata = chunk.app_metadata
            size = 0 if metadata is None else metadata.size
            check_limit("a message", size, settings.max_request_bytes, "max_request_bytes")
            if batch is not None:
                size += check_batch(batch, settings.max_record_bytes, settings.max_request_bytes)
            self.memory.grow(size)
            self.memory.admit()
            yield batch, metadata
            if self.memory.size:
                self.memory.settle()

    def send_reply(self, answer: bytes) -> None:
        self.memory.settle()
        try:
            self.writer.write(pa.py_buffer(answer))
        except OSError:
            raise flight.FlightCancelledError("the client disconnected") from None


def put(call: FlightCall, descriptor: flight.FlightDescriptor, upload: FlightUpload) -> None:
    """Receive batches. The descriptor is a topic path, or an `append`, `rows`, `stage` or `object` command."""
    if descriptor.path:
        _push(call, call.topic_by_name("push", _topic_name(descriptor)), upload)
        return
    command = wire.decode(descriptor.command or b"")
    fields = command if isinstance(command, Mapping) else {}
    uses_session = bool(fields.keys() & {"session", "stage", "object"})
    fields = wire.check_protocol(fields, is_required=uses_session)
    if "append" in fields and fields.keys() <= {"append", "session", "producer", "name"}:
        call.topic("push", fields["append"])
        _AppendStream(call, fields).serve(upload)
    elif fields.keys() == {"rows", "session", "producer"}:
        call.caller.require_somewhere("write")
        with call.state.shared_core.include_thread():
            _RowStream(call, fields).serve(upload)
    elif fields.keys() == {"stage"} and isinstance(fields["stage"], Mapping):
        _stage(call, fields["stage"], upload)
    elif fields.keys() == {"object"} and isinstance(fields["object"], Mapping):
        messages = (metadata for _, metadata in upload.chunks() if metadata is not None)
        upload.send_reply(wire.encode(objects.push(call, fields["object"], messages)))
    else:
        raise InvalidArgument("the command must be `append`, `rows`, `stage` or `object`, with its arguments")


def _push(call: FlightCall, topic: Topic, upload: FlightUpload) -> None:
    """Serve a generic Flight client: push each batch and reply with its offsets."""
    written_ranges: list[PositionRange] = []
    try:
        for batch, _ in upload.chunks():
            if batch is None:
                continue
            _refuse_if_stopping(call)
            call.caller.admit_push(topic.name, batch.num_rows, buffer_bytes(batch))
            check_rows(topic, batch)
            positions = topic.push_table(batch)
            outcomes.extend_ranges(written_ranges, positions.ranges)
            ranges = [[extent.partition, extent.start, extent.end, extent.timestamp] for extent in positions.ranges]
            upload.send_reply(wire.encode({"ranges": ranges}))
    except JjqError as error:
        raise outcomes.as_partial_error(error, written_ranges)  # noqa: B904 - it sets the cause


class _AppendStream:
    """An append stream. Each batch or value gets one response, in order, and errors do not end the stream."""

    def __init__(self, call: FlightCall, command: Mapping[str, Any]) -> None:
        """Validate the stream's command. Clients that retry include `session` and `producer` for deduplication."""
        self._call = call
        self._topic_id = command.get("append")
        self._name = command.get("name")  # by which the client knows the topic
        self._session = command.get("session")
        self._producer = command.get("producer")
        if self._session is not None and not isinstance(self._session, str):
            raise InvalidArgument("session must be a random string chosen by the client")
        if self._producer is not None and not _is_producer(self._producer):
            raise InvalidArgument("producer must be six random non-zero bytes")

    def serve(self, upload: FlightUpload) -> None:
        for batch, metadata in upload.chunks():
            _refuse_if_stopping(self._call)
            started_at = time.perf_counter()
            code = "internal"
            self._call.state.requests.begin("append")
            try:
                answer = self._answer(batch, b"" if metadata is None else metadata.to_pybytes())
                code = "ok"
            except MorePartitions:
                failure = {"code": wire.MORE_PARTITIONS, "message": "the topic has gained partitions"}
                answer = wire.encode({"error": failure})
                code = wire.MORE_PARTITIONS
            except JjqError as error:
                code = error.code
                if self._call.state.stopping:
                    raise
                answer = wire.encode({"error": report_error(error, self._call.state)})
            finally:
                self._call.state.requests.end("append", code, time.perf_counter() - started_at)
            upload.send_reply(answer)

    def _answer(self, batch: pa.RecordBatch | None, metadata: bytes) -> bytes:
        """Append one message, which is a batch or a single value packed in `metadata`, and return the encoded reply."""
        single_value = wire.OneValue.unpack(metadata) if batch is None else None
        if single_value is not None:
            return wire.pack_answer(*self._append_value(single_value))
        fields = wire.decode(metadata) if metadata else None
        if batch is None or not isinstance(fields, Mapping):
            raise InvalidArgument("each batch needs metadata with partition, among and stamps")
        if "parts" in fields:
            return wire.encode(self._append(batch, fields))
        start, timestamp = self._append(batch, fields)
        return wire.encode({"start": start, "timestamp": timestamp})

    def _append_value(self, single_value: wire.OneValue) -> tuple[int, int]:
        """Append one value, at most once per request number, and return its offset and timestamp."""
        partition, partition_count, number, done, value, key = single_value
        if self._session is None or self._producer is None:
            raise InvalidArgument("a single value needs a session and a producer")
        call = self._call
        push_id = (self._producer, number)
        limit = call.state.settings.max_record_bytes

        def act() -> tuple[int, int]:
            topic = call.authorize_push(self._topic_id, 1, len(value) + len(key or b""), self._name)
            return append_value(topic, partition, partition_count, value, key, limit, push_id)

        with call.state.sessions.get(self._session, call.caller.name) as session:
            receipt: tuple[int, int] = session.run_once(number, done, act)
        return receipt

    def _append(self, batch: pa.RecordBatch, fields: Mapping[str, Any]) -> Any:
        """Append a batch, at most once if `fields` has a request number.

        For one partition, return the first offset and timestamp. If `fields["parts"]` divides the batch among
        partitions, return a complete reply with the position of each.
        """
        call = self._call
        row_counts = _parse_row_counts(fields["parts"]) if "parts" in fields else []
        partition = check_int(fields.get("partition", 0 if row_counts else None), "partition")
        partition_count = check_int(fields.get("among", 0), "among")
        topic = call.state.topic_by_id(self._topic_id, self._name)
        limit = call.state.settings.max_record_bytes
        stamps = _check_timestamps(fields.get("stamps"), batch.num_rows)
        number = None if fields.get("id") is None else check_int(fields["id"], "id")
        push_id = None if number is None or self._producer is None else (self._producer, number)

        def act(receipts: Mapping[int, tuple[int, int]] = frozendict()) -> Any:
            # Authorize inside `act`, so that the retry of a completed append is never refused.
            call.authorize_push(self._topic_id, batch.num_rows, buffer_bytes(batch), self._name)
            check_rows(topic, batch)
            if row_counts:
                outcome = append_to_partitions(
                    topic, row_counts, partition_count, batch, stamps, limit, push_id, receipts
                )
                return self._build_partitions_reply(*outcome)
            return append(topic, partition, partition_count, batch, stamps, limit, push_id)

        def act_unless_done() -> Any:
            """Append a batch unless it was written before a broker restart or a failover."""
            if push_id is None:
                raise_unknown_outcome()
            try:
                if call.state.cluster is not None:
                    # In a cluster, the append detects a duplicate itself. If it fails, the outcome of the attempt on
                    # the other broker stays unknown. The exception is a replaced topic: it accepts no more appends, so
                    # the search below is conclusive.
                    with contextlib.suppress(TopicDeleted):
                        return act()
                partitions = [target for target, _ in row_counts] or [partition]
                search_offsets = (
                    [0] * len(partitions)
                    if call.state.cluster is not None
                    else _parse_search_offsets(
                        fields.get("since") if row_counts else [fields.get("since")], len(partitions)
                    )
                )
                receipts = {
                    target: receipt
                    for target, search_offset in zip(partitions, search_offsets, strict=True)
                    if (receipt := find_resent(topic, target, *push_id, search_offset))
                }
            except InconclusiveSearch:
                raise_unknown_outcome()
            except JjqError as error:
                raise outcomes.as_unknown_error(error) from None
            if len(receipts) < len(partitions):
                try:
                    return act(receipts)
                except TopicDeleted as error:
                    if not receipts:
                        raise
                    # The client sends only the other partitions' rows to a successor.
                    positions = [receipts.get(target, (-1, 0)) for target in partitions]
                    return {"parts": positions, "failure": report_error(error, call.state), "failed": []}
            return {"parts": list(receipts.values())} if row_counts else receipts[partition]

        if number is None or self._session is None:
            return act()
        with call.state.sessions.get(self._session, call.caller.name) as session:
            return call.state.sessions.run_once(session, fields, act, act_unless_done)

    def _build_partitions_reply(self, requests: Sequence[tuple[int, Append]], error: JjqError | None) -> dict[str, Any]:
        """Return the reply to an append to several partitions, with each one's offset and timestamp, and any `error`."""
        reply: dict[str, Any] = {"parts": [(request.offset, request.timestamp) for _, request in requests]}
        if error is None:
            return reply
        failed_partitions = [partition for partition, request in requests if request.error is not None]
        return reply | {"failure": report_error(error, self._call.state), "failed": failed_partitions}


class _RowStream(_AppendStream):
    """An append stream for all topics, whose messages have rows as their metadata."""

    def _answer(self, batch: pa.RecordBatch | None, metadata: bytes) -> bytes:
        if self._session is None or self._producer is None:
            raise InvalidArgument("rows need a session and a producer")
        if batch is not None or len(metadata) > wire.MAX_ROWS_BYTES:
            raise InvalidArgument(f"a message of rows must be at most {wire.MAX_ROWS_BYTES:,} bytes of metadata")
        return wire.encode(append_rows(self._call, self._session, self._producer, wire.decode(metadata)))


def _is_producer(producer: object) -> bool:
    return isinstance(producer, bytes) and len(producer) == 6 and b"\0" not in producer


def _parse_search_offsets(offsets: object, count: int) -> list[int]:
    if not isinstance(offsets, list) or len(offsets) != count:
        raise InvalidArgument("since must have one offset for each part")
    return [check_int(offset, "since") for offset in offsets]


def _parse_row_counts(pairs: object) -> list[tuple[int, int]]:
    if not (isinstance(pairs, list) and pairs and all(isinstance(pair, list) and len(pair) == 2 for pair in pairs)):
        raise InvalidArgument("parts must be a list of [partition, rows]")
    return [(check_int(partition, "partition"), check_int(rows, "rows", 1)) for partition, rows in pairs]


def _check_timestamps(timestamps: object, rows: int) -> Sequence[int] | None:
    if timestamps is None:
        return None
    if not isinstance(timestamps, list) or len(timestamps) != rows:
        raise InvalidArgument(f"stamps must be {rows} timestamps in microseconds, one per row")
    return timestamps


def _stage(call: FlightCall, args: Mapping[str, Any], upload: FlightUpload) -> None:
    """Receive the batches of one write into a client's stage, and reply with the number of rows.

    `args` has `session`, `handle`, `number`, `rows`, `topic_id` and the arguments of `Stage.write`.
    """
    topic = call.topic("commit", args.get("topic_id"))
    call.session = call.state.sessions.get(str(args.get("session")), call.caller.name)
    number = check_int(args.get("number"), "number")
    expected_rows = check_int(args.get("rows"), "rows")
    with call.session:
        inline_bytes = check_int(args.get("inline_bytes", 0), "inline_bytes")
        handle_number = check_int(args.get("handle"), "handle")
        handle = stage_of(call, handle_number, args.get("owner"), inline_bytes, args.get("statement_id"))

        def write(batch: pa.RecordBatch) -> None:
            call.caller.charge_rate_limit(batch.num_rows, buffer_bytes(batch))
            check_rows(topic, batch)
            table = pa.Table.from_batches([batch])
            metadata = {
                name: table.column(name)
                for name in (wire.KEYS, wire.HEADERS, wire.TIMESTAMPS)
                if name in table.schema.names
            }
            handle.stage.write(
                topic,
                table.drop_columns(list(metadata)),
                partition=args.get("partition"),
                key=args.get("key"),
                keys=metadata.get(wire.KEYS),
                headers=metadata.get(wire.HEADERS),
                timestamps=metadata.get(wire.TIMESTAMPS),
                merge_schema=args.get("merge_schema", False),
                default_partition=args.get("default_partition"),
            )

        rows = 0
        batches = (batch for batch, _ in upload.chunks() if batch is not None)
        for index, batch in enumerate(batches):
            handle.write_once(number, index, functools.partial(write, batch))
            rows += batch.num_rows
        if rows != expected_rows:
            # A lost connection looks like the end of the stream.
            raise flight.FlightUnavailableError(f"received {rows:,} of {counted(expected_rows, 'row')}")
        handle.completed_writes.add(number)
    upload.send_reply(wire.encode({"rows": rows}))
