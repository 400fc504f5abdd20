"""Metadata and the administration of topics."""

import contextlib
import hashlib
from collections.abc import Container, Iterator
from typing import Any

from jjq.config import DEFAULT_COMPRESSION, MAX_PARTITIONS, TopicConfig, check_keyed_retention
from jjq.errors import JjqError, TopicExists, TopicNotFound
from jjq.model import check_name
from jjq.server.auth.guard import ANY, PERMISSION_FOR
from jjq.server.kafka import configs, permissions, replicas
from jjq.server.kafka.codes import Code, KafkaError, ProtocolError
from jjq.server.kafka.epochs import epoch_of
from jjq.server.kafka.listeners import broker_addresses
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.state import Client, Nodes, log
from jjq.server.operations.internals import internals

_TOPIC_RESOURCE = 2
_BROKER_RESOURCE = 4
# DescribeConfigs reports one of these as the source of each value.
_SOURCE_TOPIC = 1
_SOURCE_DEFAULT = 5
_BY_ID_FROM = 12  # the first Metadata version that accepts topic IDs


def kafka_id(topic_id: str, created_at: int) -> bytes:
    """Derive a topic's ID in Kafka's protocol.

    Clients assume that an ID keeps its name and is never reused, so a renamed or reverted topic gets a new one.
    """
    digest = hashlib.blake2b(f"{topic_id} {created_at}".encode(), digest_size=16).digest()
    return bytes([digest[0] & 0x7F]) + digest[1:]  # tools would take base64 with a leading dash for a flag


def metadata(client: Client, request: Request) -> Reply:
    """Answer Metadata with the brokers and the requested topics, which a client identifies by name or by ID."""
    store = client.state.store
    nodes = client.state.nodes()
    addresses = broker_addresses(client, nodes)
    queries = request.body.topics
    caller = client.caller
    wants_all = queries is None or (not queries and request.version == 0)
    identifiers = dict.fromkeys(
        query.topic_id if request.version >= _BY_ID_FROM and any(query.topic_id) else query.name
        for query in queries or ()
    )
    if None in identifiers:
        raise ProtocolError("a metadata request must identify its topics")
    names = [identifier for identifier in identifiers if type(identifier) is str]
    ids = [identifier for identifier in identifiers if type(identifier) is bytes]
    # The store looks topics up by name, so a request with IDs must list all topics.
    stored_topics = internals(store).lineages(None if wants_all or ids else names) if wants_all or identifiers else {}
    if wants_all:
        names = [name for name in stored_topics if caller.can(ANY, name)]
    topics: list[Reply] = []
    names_by_id = (
        {kafka_id(topic.numbered_by, topic.created_at): name for name, topic in stored_topics.items()} if ids else {}
    )
    for requested_id in ids:
        if requested_id not in names_by_id or not caller.can(ANY, names_by_id[requested_id]):
            code = Code.TOPIC_AUTHORIZATION_FAILED if requested_id in names_by_id else Code.UNKNOWN_TOPIC_ID
            # Kafka sends a null name. Java's consumer fails on that, and never asks for metadata again.
            topics.append({"name": "", "topic_id": requested_id, "error_code": code})
        elif names_by_id[requested_id] not in identifiers:
            names.append(names_by_id[requested_id])
    factors = replicas.factors(client.state, [stored_topics[name][0] for name in names if name in stored_topics])
    for name in names:
        reply: Reply = {"name": name, "partitions": []}
        try:
            with client.translate_errors():
                caller.authorize("topic.describe", check_name(name, "topic"))
                if request.body.include_topic_authorized_operations:
                    reply["authorized_operations"] = permissions.on_topic(caller, name)
                if name not in stored_topics and request.body.allow_auto_topic_creation:
                    _create_on_first_use(client, name)
                    stored_topics |= internals(store).lineages([name])
            if name not in stored_topics:
                raise KafkaError(Code.UNKNOWN_TOPIC_OR_PARTITION)
            topic_id, created_at, lineages, numbered_by = stored_topics[name]
            client.state.forget_if_replaced(name, topic_id, created_at)
            reply["topic_id"] = kafka_id(numbered_by, created_at)
            reply["partitions"] = [
                _describe_partition(nodes, addresses, name, created_at, factors.get(topic_id, 1), *partition_lineage)
                for partition_lineage in enumerate(lineages)
            ]
        except KafkaError as error:
            reply["error_code"] = error.code
        topics.append(reply)
    reply = {
        "brokers": [{"node_id": node_id, "host": host, "port": port} for node_id, (host, port) in addresses.items()],
        "cluster_id": store.id,
        "controller_id": nodes.controller.id if nodes.controller.id in addresses else min(addresses),
        "topics": topics,
    }
    if request.body.include_cluster_authorized_operations:
        reply["authorized_operations"] = permissions.on_cluster(caller)
    return reply


def _describe_partition(
    nodes: Nodes, reachable_ids: Container[int], name: str, created_at: int, factor: int, partition: int, lineage: int
) -> Reply:
    leader = replicas.leader(nodes, name, partition)
    replica_ids = replicas.list_replicas(nodes, leader, factor)
    is_reachable = leader in reachable_ids
    return {
        "error_code": Code.NONE if is_reachable else Code.LEADER_NOT_AVAILABLE,
        "partition_index": partition,
        "leader_id": leader if is_reachable else -1,
        "leader_epoch": epoch_of(created_at, lineage),
        "replica_nodes": replica_ids,
        "isr_nodes": replica_ids,
    }


def _create_on_first_use(client: Client, name: str) -> None:
    if client.caller.can(PERMISSION_FOR["push"], name):
        with contextlib.suppress(TopicNotFound):  # the broker does not create topics
            client.state.store.topic_on_first_use(name, lambda _: None, **configs.DEFAULTS)


@contextlib.contextmanager
def record_outcome(client: Client, reply: Reply, invalid: Code, *, with_message: bool = True) -> Iterator[None]:
    """Put the outcome of one administrative operation in `reply` and in the audit log."""
    caller = client.caller
    caller.audited_operations.clear()
    if with_message:
        reply["error_message"] = None
    try:
        with client.translate_errors(invalid):
            yield
    except KafkaError as error:
        caller.audit_failure(error.__cause__ if isinstance(error.__cause__, JjqError) else error)
        reply["error_code"] = error.code
        if with_message:
            reply["error_message"] = error.message
    finally:
        caller.audited_operations.clear()


def _authorize(client: Client, operation: str, name: str, validate_only: bool = False) -> None:
    if validate_only:
        client.caller.require(PERMISSION_FOR[operation], name)
    else:
        client.caller.authorize(operation, name)
        client.state.forget_topic(name)


def create_topics(client: Client, request: Request) -> Reply:
    store = client.state.store
    replies = []
    for new_topic in request.body.topics:
        replies.append({"name": new_topic.name})
        with record_outcome(client, replies[-1], Code.INVALID_CONFIG):
            _authorize(client, "topic.create", check_name(new_topic.name, "topic"), request.body.validate_only)
            partitions, factor = replicas.check_placement(client.state, new_topic)
            _check_partition_count(partitions)
            new_configs = _kafka_configs(client)
            new_configs.replace({setting.name: setting.value for setting in new_topic.configs})
            settings = configs.DEFAULTS | new_configs.changes(client.state.settings.compact_history, is_new=True)
            if factor > 1:
                settings.setdefault("kafka_settings", {})[replicas.FACTOR] = str(factor)
            # This call only validates the settings.
            TopicConfig().changed(settings)
            if internals(store).lineages([new_topic.name]):
                raise TopicExists(f"topic {new_topic.name!r} already exists")
            if not request.body.validate_only:
                store.create_topic(new_topic.name, partitions=partitions, **settings)
    return {"topics": replies}


def _check_partition_count(partitions: int, at_least: int = 1) -> int:
    if not at_least <= partitions <= MAX_PARTITIONS:
        raise KafkaError(
            Code.INVALID_PARTITIONS, f"the partition count must be {at_least} to {MAX_PARTITIONS}, not {partitions}"
        )
    return partitions


def delete_topics(client: Client, request: Request) -> Reply:
    replies = []
    for name in request.body.topic_names:
        replies.append({"name": name})
        with record_outcome(client, replies[-1], Code.INVALID_REQUEST, with_message=False):
            _authorize(client, "topic.delete", name)
            client.state.store.delete_topic(name)
    return {"responses": replies}


def create_partitions(client: Client, request: Request) -> Reply:
    store = client.state.store
    replies = []
    for change in request.body.topics:
        replies.append({"name": change.name})
        with record_outcome(client, replies[-1], Code.INVALID_PARTITIONS):
            _authorize(client, "topic.alter", change.name, request.body.validate_only)
            topic = store.topic(change.name)
            _check_partition_count(change.count, topic.partitions + 1)
            if change.assignments:
                if len(change.assignments) != change.count - topic.partitions:
                    raise KafkaError(Code.INVALID_REPLICA_ASSIGNMENT, "each new partition needs one assignment")
                factor = replicas.factor_of(dict(topic.config.kafka_settings))
                replicas.check_assignments(client.state, change.assignments, factor)
            if not request.body.validate_only:
                store.alter_topic(change.name, partitions=change.count)
    return {"results": replies}


def describe_configs(client: Client, request: Request) -> Reply:
    replies = []
    for resource in request.body.resources:
        replies.append({"resource_type": resource.resource_type, "resource_name": resource.resource_name})
        with record_outcome(client, replies[-1], Code.INVALID_REQUEST):
            replies[-1]["configs"] = [
                _describe_setting(name, value, default, request)
                | {"read_only": resource.resource_type == _BROKER_RESOURCE}
                for name, value, default in _list_settings(client, resource)
                if not resource.configuration_keys or name in resource.configuration_keys
            ]
    return {"results": replies}


def _describe_setting(name: str, value: str, default: bool, request: Request) -> Reply:
    """Describe a setting. No setting inherits from another, so its only synonym is itself."""
    setting = {"name": name, "value": value}
    source = _SOURCE_DEFAULT if default else _SOURCE_TOPIC
    synonyms = [{**setting, "source": source}] if request.body.include_synonyms else []
    return {**setting, "config_source": source, "is_default": default, "synonyms": synonyms}


def _list_settings(client: Client, resource: Any) -> list[tuple[str, str, bool]]:
    settings = client.state.settings
    if resource.resource_type == _BROKER_RESOURCE:
        return [
            ("auto.create.topics.enable", str(settings.auto_create).lower(), True),
            ("default.replication.factor", "1", True),
            ("log.cleanup.policy", "delete", True),
            ("log.retention.bytes", "-1", True),
            ("log.retention.ms", "-1", True),
            ("message.max.bytes", str(settings.max_record_bytes), True),
            ("min.insync.replicas", "1", True),
            ("num.partitions", str(settings.default_partitions), True),
        ]
    _check_is_topic(resource)
    client.caller.authorize("topic.describe", resource.resource_name)
    return _kafka_configs(client, client.state.store.topic(resource.resource_name).config).describe()


def _kafka_configs(client: Client, config: TopicConfig | None = None) -> configs.KafkaConfigs:
    """Return a topic's configuration in Kafka's terms. Without `config`, return that of a new topic."""
    default = TopicConfig(compression=DEFAULT_COMPRESSION, **configs.DEFAULTS)
    return configs.KafkaConfigs(config or default, default)


def _check_is_topic(resource: Any) -> None:
    if resource.resource_type != _TOPIC_RESOURCE:
        raise KafkaError(Code.INVALID_REQUEST, "only topics can be configured over Kafka's protocol")


def alter_configs(client: Client, request: Request) -> Reply:
    """Change topic settings. Unless the request is incremental, those that it leaves out return to their defaults."""
    store = client.state.store
    replies = []
    for resource in request.body.resources:
        replies.append({"resource_type": resource.resource_type, "resource_name": resource.resource_name})
        with record_outcome(client, replies[-1], Code.INVALID_CONFIG):
            _check_is_topic(resource)
            _authorize(client, "topic.alter", resource.resource_name, request.body.validate_only)
            if len({setting.name for setting in resource.configs}) < len(resource.configs):
                raise KafkaError(Code.INVALID_REQUEST, "the request names a setting twice")
            config = store.topic(resource.resource_name).config
            new_configs = _kafka_configs(client, config)
            if request.api.name == "AlterConfigs":
                new_configs.replace({setting.name: setting.value for setting in resource.configs})
            else:
                for setting in resource.configs:
                    new_configs.alter(setting.name, setting.config_operation, setting.value)
            settings = new_configs.changes(client.state.settings.compact_history)
            check_keyed_retention(resource.resource_name, config.changed(settings), [config])  # also for validate_only
            if settings and not request.body.validate_only:
                store.alter_topic(resource.resource_name, **settings)
                suspends_history = config.history_us and not config.key and settings.get("cleanup_policy") == "delete"
                if suspends_history:
                    log.warning(
                        "the history of topic %r is suspended until its cleanup.policy is 'compact' again; only "
                        "retention now removes its replaced and deleted values",
                        resource.resource_name,
                    )
    return {"responses": replies}
