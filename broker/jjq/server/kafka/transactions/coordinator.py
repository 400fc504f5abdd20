"""The requests that begin and end transactions. These functions block.

The catalog has all state, so any broker can serve any request. A request loads the state, applies a transition and
saves the result. It starts again if another request has saved one in between.
"""

import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from jjq.errors import JjqError, Unauthorized
from jjq.format.sequences import ID_BITS
from jjq.model import GroupOffset
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.state import Client, check_partition
from jjq.server.kafka.transactions import retries
from jjq.server.kafka.transactions.transaction import Partition, Producer, Serial, Transaction, UnconfirmedRequest
from jjq.server.operations.internals import (
    Phase,
    StaleGeneration,
    TransactionConflict,
    TransactionRow,
    store_time_us,
)

_MAX_ID_BYTES = 1024
_MAX_REMEMBERED_IDS = 1000  # IDs that one connection remembers
_log = logging.getLogger("jjq.transactions")


def may_use(client: Client, transaction: Transaction) -> bool:
    """Return whether the client may use a transactional ID.

    Tokens grant rights only on topics, so the client must be allowed to write to the transaction's topics. If the ID
    has no topics yet, the client must share a writable topic with the token that last used the ID, and must be allowed
    to read the topics of the ID's offsets.
    """
    write = PERMISSION_FOR["push"]
    read = PERMISSION_FOR["subscriber.use"]
    caller = client.caller
    if transaction.topics:
        return all(caller.can(write, topic) for topic in transaction.topics)
    is_related = (
        caller.shares_pattern(write, transaction.writable) if transaction.writable else client.can_somewhere(write)
    )
    return is_related and all(caller.can(read, topic) for topic in transaction.sources)


def load_transaction(client: Client, name: str) -> tuple[TransactionRow, Transaction]:
    if not 0 < len(name.encode()) <= _MAX_ID_BYTES or "\0" in name:
        raise KafkaError(Code.INVALID_REQUEST, f"a transactional ID must have 1 to {_MAX_ID_BYTES} bytes")
    row = client.state.transactions.find(name)
    transaction = Transaction.from_row(row, store_time_us(client.state.store))
    if not may_use(client, transaction):
        reason = f"token {client.caller.name!r} lacks permissions on the topics of its last producer"
        raise _log_refusal(client, name, Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, reason)
    return row, transaction


def change_transaction[Result](
    client: Client, name: str, step: Callable[[TransactionRow, Transaction], Result]
) -> Result:
    """Call `step` with a transactional ID's current state, and repeat it if another request changes that state first.

    A timeout, a failover or an interrupted commit is dealt with before `step` runs.
    """
    transactions = client.state.transactions
    while True:
        row, transaction = load_transaction(client, name)
        try:
            has_timed_out = row.phase == Phase.OPEN != transaction.phase
            if has_timed_out:
                transactions.end_if_due(row)
            elif transaction.is_in_doubt(row.server):
                fence_after_failover(client, row, transaction)
            elif row.phase != Phase.COMMITTING or not transactions.commit(row):
                return step(row, transaction)
        except TransactionConflict:
            continue
        except UnconfirmedRequest as refusal:
            # Remember the open transaction, so that a repeat of this request is accepted. A request that arrived before
            # the transaction began cannot belong to it.
            age_s = (store_time_us(client.state.store) - transaction.began_at) / 1e6
            if (
                time.monotonic() - client.request_started_at <= age_s + retries.CLOCK_ERROR_S
            ):  # or the request is the older one
                _remember_transaction(client, name, refusal.serial)
            raise


def fence_after_failover(client: Client, row: TransactionRow, transaction: Transaction) -> None:
    """Fence a producer whose records a failover may have lost.

    It then raises TransactionConflict, so that `change_transaction` reloads the state.
    """
    if transaction.predates(row.server):
        client.state.transactions.save(row._replace(phase=Phase.CANCELLED))
        _log.warning("fenced the transactional ID %r, because a failover or restore may have lost its records", row.id)
        raise TransactionConflict


def init_producer_id(client: Client, request: Request) -> Reply:
    body = request.body
    name = request.body.transactional_id
    reply = {"producer_epoch": -1}

    def start_epoch(row: TransactionRow, old_state: Transaction) -> Transaction:
        """Start and save the ID's next epoch, which fences its earlier producer."""
        limit = client.state.settings.max_transaction_timeout_s
        if not 0 < body.transaction_timeout_ms <= 1000 * limit:
            reason = (
                f"transaction.timeout.ms is {body.transaction_timeout_ms}, and max_transaction_timeout_s is {limit}"
            )
            raise _log_refusal(client, name, Code.INVALID_TRANSACTION_TIMEOUT, reason)
        server = row.server or client.state.transactions.server()
        new_state = old_state.initialised(
            _sender_of(body), body.transaction_timeout_ms * 1000, secrets.randbits(ID_BITS), server
        )
        if not new_state.topics:
            new_state = replace(new_state, writable=client.caller.patterns(PERMISSION_FOR["push"]))
        if new_state != old_state:
            client.state.transactions.save(new_state.to_row(row))
        return new_state

    with report_errors(client, request, reply):
        if (body.producer_id == -1) != (body.producer_epoch == -1):
            raise KafkaError(Code.INVALID_REQUEST)
        transaction = change_transaction(client, name, start_epoch)
        reply |= {"producer_id": transaction.producer, "producer_epoch": transaction.epoch}
    return reply


def add_partitions(client: Client, request: Request) -> Reply:
    body = request.body
    request_outcome = {"error_code": 0}
    codes = dict[Partition, Code]()
    partitions = [(topic.name, partition) for topic in body.v3_and_below_topics for partition in topic.partitions]
    with report_errors(client, request, request_outcome):
        codes = {key: code for key in partitions if (code := _partition_error_code(client, *key))}
        if codes:
            raise KafkaError(Code.OPERATION_NOT_ATTEMPTED)
        sender = body.v3_and_below_producer_id, body.v3_and_below_producer_epoch
        _begin_transaction(client, body.v3_and_below_transactional_id, sender, partitions)

    def answer(name: str, partition: int) -> Reply:
        code = codes.get((name, partition), request_outcome["error_code"])
        # Only `partition_error_code` is sent. The metrics read `error_code`.
        return {"partition_index": partition, "partition_error_code": code, "error_code": code}

    results = [
        {"name": topic.name, "results_by_partition": [answer(topic.name, partition) for partition in topic.partitions]}
        for topic in body.v3_and_below_topics
    ]
    return {"results_by_topic_v3_and_below": results}


def _partition_error_code(client: Client, name: str, partition: int) -> Code:
    try:
        with client.translate_errors():
            client.caller.authorize("push", name)
            if partition >= (topic := client.state.topic(name)).partitions:
                topic.catch_up()
            check_partition(partition, range(topic.partitions))
    except KafkaError as error:
        return Code.COORDINATOR_NOT_AVAILABLE if error.code == Code.KAFKA_STORAGE_ERROR else error.code
    return Code.NONE


def add_offsets(client: Client, request: Request) -> Reply:
    """Answer AddOffsetsToTxn by beginning a transaction if none is open.

    The group is checked when its offsets arrive, so an open transaction needs no write.
    """
    with report_errors(client, request, reply := Reply()):
        _begin_transaction(client, request.body.transactional_id, _sender_of(request.body), ())
    return reply


def _begin_transaction(client: Client, name: str, sender: Producer, partitions: Iterable[Partition]) -> None:
    def begin(row: TransactionRow, old_state: Transaction) -> None:
        new_state = old_state.begun(sender, partitions, store_time_us(client.state.store), row.server)
        limit = client.state.settings.max_open_transactions
        if new_state.number != old_state.number and client.state.transactions.count_open() >= limit:
            reason = f"the store has reached max_open_transactions ({limit})"
            raise _log_refusal(client, name, Code.COORDINATOR_LOAD_IN_PROGRESS, reason)
        if new_state != old_state:
            fence_after_failover(client, row, old_state)
            client.state.transactions.save(new_state.to_row(row))
        _remember_transaction(client, name, new_state.serial)

    change_transaction(client, name, begin)


def add_pending_offsets(
    client: Client, body: Any, generation: int | None, offsets: Sequence[GroupOffset], has_epochs: bool
) -> bool:
    """Add offsets to a transaction after the group's checks. Returns False if the generation is stale."""

    def buffer_offsets(row: TransactionRow, old_state: Transaction) -> None:
        new_state = old_state.with_offsets(
            _sender_of(body), body.group_id, client.id, client.seen_transactions.get(row.id)
        )
        if not new_state.topics:
            new_state = replace(new_state, sources=sorted({offset.topic for offset in offsets}))
        client.state.transactions.add_offsets(new_state.to_row(row), body.group_id, generation, offsets, has_epochs)

    try:
        change_transaction(client, body.transactional_id, buffer_offsets)
    except StaleGeneration:
        return False
    return True


def end(client: Client, request: Request) -> Reply:
    """Commit or abort a transaction.

    The outcome is saved before any file is written, so that nothing can abort a commit that repair could restore.
    """
    body = request.body
    transactions = client.state.transactions

    def end_transaction(row: TransactionRow, old_state: Transaction) -> None:
        seen_serial = client.seen_transactions.get(row.id)
        new_state = old_state.ended(_sender_of(body), body.committed, seen_serial)
        if body.committed and old_state.needs_warning(row.server, seen_serial):
            # After UNKNOWN_SERVER_ERROR, Flink restarts and repeats the commit. If Flink were fenced instead, it would
            # drop intact records.
            _log.warning(
                "refused to commit the Kafka transaction %r, because a failover or restore may have lost some of its "
                "records; if its job repeats the commit, check %s for missing records, unless the standby was synchronous",
                row.id,
                ", ".join(map(repr, old_state.topics)) or "its topics",
            )
            with contextlib.suppress(TransactionConflict):
                transactions.save(replace(old_state, warned_on=row.server).to_row(row))
            raise KafkaError(Code.UNKNOWN_SERVER_ERROR)
        # A repeated request changes nothing, and an abort is complete once it is saved. Only a commit continues.
        if new_state == old_state or not (saved_row := transactions.save(new_state.to_row(row))).is_open:
            return
        try:
            if not transactions.commit(saved_row):
                raise KafkaError(Code.CONCURRENT_TRANSACTIONS)
        # Another process has completed the commit, unless an operator cancelled it because of damaged records.
        except TransactionConflict:
            if transactions.find(row.id).phase == Phase.CANCELLED:
                raise

    with report_errors(client, request, reply := Reply()):
        change_transaction(client, body.transactional_id, end_transaction)
    return reply


@contextlib.contextmanager
def report_errors(client: Client, request: Request, reply: Reply) -> Iterator[None]:
    """Catch an error of the block, and put its Kafka code into `reply`.

    A failure of a writable store gets a code that clients retry, because Flink skips a commit after a final error.
    """
    try:
        yield
    except KafkaError as error:
        # Versions before `min_version` do not know PRODUCER_FENCED.
        min_version = 4 if request.api.name == "InitProducerId" else 2
        is_old = error.code == Code.PRODUCER_FENCED and request.version < min_version
        reply["error_code"] = Code.INVALID_PRODUCER_EPOCH if is_old else error.code
    except Unauthorized:
        raise
    except JjqError as error:
        client.state.refusals.warn(("transaction", error.code), f"a request of a transaction failed: {error}")
        is_final = client.state.store.read_only
        reply["error_code"] = Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED if is_final else Code.COORDINATOR_NOT_AVAILABLE


def _log_refusal(client: Client, name: str, code: Code, reason: str) -> KafkaError:
    """Log a refusal and return its error. These responses have no room for a message."""
    client.state.refusals.warn(("transaction", code), f"refused the transactional ID {name!r}: {reason}")
    return KafkaError(code, reason)


def _sender_of(body: Any) -> Producer:
    return body.producer_id, body.producer_epoch


def _remember_transaction(client: Client, name: str, serial: Serial) -> None:
    if len(client.seen_transactions) >= _MAX_REMEMBERED_IDS:
        client.seen_transactions.clear()
    client.seen_transactions[name] = serial
