"""Kafka's error codes, and the translation of jjq's errors to them."""

from enum import IntEnum

from jjq import errors


class Code(IntEnum):
    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC = 17
    RECORD_LIST_TOO_LARGE = 18
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    UNSUPPORTED_COMPRESSION_TYPE = 76
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    INVALID_REGULAR_EXPRESSION = 128


class KafkaError(Exception):
    """Fails one item of a request, such as a partition. `records` are the offending records' indexes in a batch."""

    def __init__(self, code: Code, message: str | None = None, *records: int | None) -> None:
        super().__init__(message or code.name)
        self.code = code
        self.message = message
        self.records = [index for index in records if index is not None]


class ProtocolError(Exception):
    """The request cannot be answered, so its connection is closed."""


_CODES: tuple[tuple[type[errors.JjqError], Code], ...] = (  # subclasses first
    (errors.Forbidden, Code.TOPIC_AUTHORIZATION_FAILED),
    (errors.TopicNotFound, Code.UNKNOWN_TOPIC_OR_PARTITION),
    (errors.TopicDeleted, Code.UNKNOWN_TOPIC_OR_PARTITION),
    (errors.TopicExists, Code.TOPIC_ALREADY_EXISTS),
    (errors.TopicInUse, Code.POLICY_VIOLATION),
    (errors.InvalidName, Code.INVALID_TOPIC),
    (errors.RecordTooLarge, Code.MESSAGE_TOO_LARGE),
    # Clients report this code. After OFFSET_OUT_OF_RANGE, they would jump over intact records or start again.
    (errors.DamagedSegment, Code.CORRUPT_MESSAGE),
    (errors.DataLoss, Code.CORRUPT_MESSAGE),
)


def code_of(error: errors.JjqError, invalid: Code, *, read_only: bool = False) -> Code:
    """Return Kafka's code for an error. `invalid` is the request's code for an invalid argument.

    `read_only` tells whether the broker opened the store for reading only. Only then is StoreReadOnly permanent,
    because a database is also read-only for a while during a failover.
    """
    for error_class, code in _CODES:
        if isinstance(error, error_class):
            return code
    if isinstance(error, errors.InvalidArgument):
        return invalid
    if read_only and isinstance(error, errors.StoreReadOnly):
        return Code.POLICY_VIOLATION
    # Any other failure may be temporary, even a refused login to the store. It gets a code that clients retry, because
    # they drop the records otherwise. If the write did succeed, sequence numbers detect the duplicate.
    return Code.KAFKA_STORAGE_ERROR


def storage_error_in(api: str, version: int) -> Code:
    """The code for a failure of the store that clients retry in this request."""
    if api == "Metadata":
        return Code.LEADER_NOT_AVAILABLE
    if api in ("OffsetCommit", "TxnOffsetCommit", "OffsetFetch", "ConsumerGroupHeartbeat"):
        return Code.COORDINATOR_NOT_AVAILABLE
    # Earlier versions of these requests do not know KAFKA_STORAGE_ERROR.
    if version < {"Produce": 4, "Fetch": 6, "ListOffsets": 3}.get(api, 0):
        return Code.NOT_LEADER_OR_FOLLOWER
    return Code.KAFKA_STORAGE_ERROR
