"""The requests that list and describe transactions and producers."""

from collections.abc import Iterable

from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.offsets import PartitionLookup
from jjq.server.kafka.state import Client
from jjq.server.kafka.transactions.coordinator import load_transaction, may_use, report_errors
from jjq.server.kafka.transactions.transaction import Partition, Transaction
from jjq.server.operations.internals import Phase, TransactionRow, store_time_us

_KAFKA_STATES = {*Phase, "PrepareAbort", "Dead"}


def list_transactions(client: Client, request: Request) -> Reply:
    """List only the IDs that this broker coordinates, because clients ask every broker."""
    body = request.body
    now = store_time_us(client.state.store)
    states = set(body.state_filters)
    producers = set(body.producer_id_filters)
    with report_errors(client, request, reply := {"unknown_state_filters": sorted(states - _KAFKA_STATES)}):
        rows = client.state.transactions.all(only_open=bool(states) and states <= {Phase.OPEN, Phase.COMMITTING})
        nodes = client.state.nodes()
        reply["transaction_states"] = [
            {"transactional_id": name, "producer_id": transaction.producer, "transaction_state": transaction.phase}
            for name, transaction in _load_transactions(rows, now)
            if (not states or transaction.phase in states)
            and (not producers or transaction.producer in producers)
            and (body.duration_filter < 0 or now - transaction.began_at > body.duration_filter * 1000)
            and nodes.coordinator(name) == nodes.own_node
            and may_use(client, transaction)
        ]
    return reply


def describe_transactions(client: Client, request: Request) -> Reply:
    replies: list[Reply] = [{"transactional_id": name} for name in request.body.transactional_ids]
    for reply in replies:
        with report_errors(client, request, reply):
            row, transaction = load_transaction(client, reply["transactional_id"])
            if not row.revision:
                raise KafkaError(Code.TRANSACTIONAL_ID_NOT_FOUND)
            topics: dict[str, list[int]] = {}
            for topic, partition in sorted(transaction.partitions):
                topics.setdefault(topic, []).append(partition)
            reply.update(
                transaction_state=transaction.phase,
                transaction_timeout_ms=transaction.timeout_us // 1000,
                transaction_start_time_ms=transaction.began_at // 1000 or -1,
                producer_id=transaction.producer,
                producer_epoch=transaction.epoch,
                topics=[{"topic": topic, "partitions": partitions} for topic, partitions in topics.items()],
            )
    return {"transaction_states": replies}


def describe_producers(client: Client, request: Request) -> Reply:
    """List the producers with pending records. Flink looks for the transactions that it must abort in this way."""
    store = client.state.store
    active_producers = dict[Partition, list[Reply]]()
    for _, transaction in _load_transactions(client.state.transactions.all(only_open=True), store_time_us(store)):
        producer = {
            "producer_id": transaction.producer,
            "producer_epoch": transaction.epoch,
            "last_timestamp": transaction.began_at // 1000,
        }
        for key in filter(transaction.held.get, transaction.partitions):
            active_producers.setdefault(key, []).append(
                producer | {"last_sequence": (transaction.sequences[key] - 1) % (1 << 31)}
            )

    def answer(name: str, partitions: list[int]) -> Iterable[Reply]:
        for partition in partitions:
            try:
                with client.translate_errors():
                    _, offsets = current_offsets.find(name, partition)
            except KafkaError as error:
                yield {"partition_index": partition, "error_code": error.code, "error_message": error.message}
            else:
                start = {"current_txn_start_offset": offsets.end, "coordinator_epoch": -1}
                producers = [producer | start for producer in active_producers.get((name, partition), ())]
                yield {"partition_index": partition, "active_producers": producers}

    topics = request.body.topics
    current_offsets = PartitionLookup(client, (topic.name for topic in topics), "topic.list")
    return {"topics": [{"name": t.name, "partitions": list(answer(t.name, t.partition_indexes))} for t in topics]}


def _load_transactions(rows: Iterable[TransactionRow], now: int) -> Iterable[tuple[str, Transaction]]:
    return ((row.id, Transaction.from_row(row, now)) for row in rows)
