"""Keeps the leader epoch in the position of an idle kafka-python consumer.

That client takes the epoch from each response's last batch, and forgets it after a response without one. After
reconnecting, it would then continue at its old offset in a replaced topic.
"""

from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.epochs import NO_EPOCH, is_jjq_epoch
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.records import encode_gap
from jjq.server.kafka.state import Client

_EPOCHS_FROM = 9  # the first version of Fetch that has leader epochs


def is_needed(api_versions: Request) -> bool:
    """Whether the client is kafka-python 3. Earlier versions do not validate their positions."""
    body = api_versions.body
    return bool(body and body.client_software_name == "kafka-python" and body.client_software_version.startswith("3."))


def require_validation(client: Client, version: int, key: tuple[str, int], client_epoch: int, epoch: int) -> None:
    """Refuse a fetch that has no leader epoch, which makes the client validate its position in the partition `key`.

    kafka-python discards the epochs of a topic whose ID has changed. A client is refused only once in each epoch, so
    that it still makes progress if it never sends an epoch.
    """
    if client_epoch == NO_EPOCH and version >= _EPOCHS_FROM and client.fenced_epochs.get(key) != epoch:
        client.fenced_epochs[key] = epoch
        raise KafkaError(Code.FENCED_LEADER_EPOCH)


def add_empty_batches(fetch: Request, reply: Reply) -> None:
    """Give each idle partition an empty batch. The request's epoch is current, or the partition would have an error."""
    for topic, topic_reply in zip(fetch.body.topics, reply.get("responses", ()), strict=False):
        for partition_request, partition in zip(topic.partitions, topic_reply["partitions"], strict=True):
            if not (partition.get("error_code") or partition.get("records")):
                partition["records"] = empty_batch(
                    partition_request.fetch_offset, partition_request.current_leader_epoch
                )


def empty_batch(offset: int, client_epoch: int) -> bytes:
    """The records for a partition that is idle at an offset."""
    if offset > 0 and is_jjq_epoch(client_epoch):
        return encode_gap(offset, client_epoch, with_marker=False)
    return b""
