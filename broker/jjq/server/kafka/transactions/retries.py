"""Repeats a transaction's request in the broker, for clients that would give up after a temporary error.

KafkaJS retries no error of AddOffsetsToTxn or EndTxn, and none of these in TxnOffsetCommit. After a failed EndTxn, its
producer can neither commit nor abort. Sarama gives up after five seconds.

Some requests are refused once to learn whether their client still waits (see `UnconfirmedRequest`). Here, a connection
that stays open during a pause stands in for that proof, because clients close the connections that they abandon. A
network partition can hide that, so a request is never confirmed for a transaction that began after its arrival.
"""

from jjq.server.kafka.codes import Code
from jjq.server.kafka.messages import Request

REQUESTS = ("InitProducerId", "AddPartitionsToTxn", "AddOffsetsToTxn", "TxnOffsetCommit", "EndTxn")
TEMPORARY_CODES = (Code.CONCURRENT_TRANSACTIONS, Code.COORDINATOR_LOAD_IN_PROGRESS, Code.COORDINATOR_NOT_AVAILABLE)
PAUSE_S = 0.25  # longer than a round trip, so that the end of an abandoned connection follows its last request
CLOCK_ERROR_S = 0.25  # allowed between two brokers' estimates of the store's time
WAIT_S = 20.0  # clients wait 30 s for a response
_RETRYING_CLIENTS = ("apache-kafka-java", "librdkafka", "confluent-kafka", "kafka-python")


def client_retries(api_versions: Request) -> bool:
    """Whether the client is known to retry until its own timeout. Its retry is the safer proof that it still waits."""
    return bool(api_versions.body and api_versions.body.client_software_name.startswith(_RETRYING_CLIENTS))
