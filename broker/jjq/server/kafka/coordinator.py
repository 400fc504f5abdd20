"""Requests about consumer groups.

One broker coordinates each group, and has its members in memory. The catalog has the group's offsets and its
generation, which fences the members of an earlier coordinator.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from jjq.errors import JjqError, StoreReadOnly, Unauthorized
from jjq.model import GroupOffset
from jjq.server.auth.guard import NEEDS
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.epochs import epoch_of, lineage_of
from jjq.server.kafka.fetch import Partitions
from jjq.server.kafka.group import EMPTY, STABLE, Application, Group
from jjq.server.kafka.messages import Reply, Request, subscribed_topics
from jjq.server.kafka.produce import NO_TRANSACTIONS
from jjq.server.kafka.state import Client, State, log
from jjq.server.operations.internals import internals

Result = TypeVar("Result")

_USE = NEEDS["subscriber.use"]
_GROUP = 0  # the type of a coordinator's key; the other is a transaction
_SESSION_MS = range(1000, 30 * 60_000 + 1)
_MAX_NAME = 255
_MAX_METADATA = 4096  # per committed offset, as in Kafka


def find_coordinator(client: Client, request: Request) -> Reply:
    if request.body.key_type != _GROUP:
        return {"error_code": NO_TRANSACTIONS.code, "error_message": NO_TRANSACTIONS.message, "node_id": -1, "port": -1}
    node = client.state.nodes().owner(f"group {request.body.key}")
    return {"error_message": None, "node_id": node.id, "host": node.host, "port": node.port}


class Coordinator:
    """The groups that have members on this broker. Used from the event loop."""

    def __init__(self, state: State) -> None:
        self._state, self._catalog = state, internals(state.store).groups
        self._groups: dict[str, Group] = {}

    async def join(self, client: Client, request: Request) -> Reply:
        body = request.body
        try:
            application = _application(client, request)
            group = await self._admit(client, body.group_id, application.topics)
            if not body.member_id:
                if sum(len(each.members) for each in self._groups.values()) >= self._state.settings.max_subscriptions:
                    raise KafkaError(Code.GROUP_MAX_SIZE_REACHED)
                self._groups[body.group_id] = group
            try:
                joined = await group.join(body.member_id, application)
            finally:
                self._forget_if_empty(body.group_id)
        except KafkaError as error:
            return {"error_code": error.code, "member_id": body.member_id}
        return {
            "generation_id": joined.generation,
            "protocol_name": joined.protocol,
            "leader": joined.leader,
            "member_id": joined.member_id,
            "members": [
                {
                    "member_id": each.id,
                    "group_instance_id": each.application.instance_id,
                    "metadata": each.application.protocols.get(joined.protocol, b""),
                }
                for each in joined.members
            ],
        }

    async def sync(self, client: Client, request: Request) -> Reply:
        body = request.body
        assignments = {each.member_id: each.assignment for each in body.assignments}
        try:
            group = await self._admit(client, body.group_id)
            assignment = await group.sync(body.member_id, body.group_instance_id, body.generation_id, assignments)
        except KafkaError as error:
            return {"error_code": error.code}
        return {"assignment": assignment}

    async def heartbeat(self, client: Client, request: Request) -> Reply:
        body = request.body
        try:
            group = await self._admit(client, body.group_id)
            group.heartbeat(body.member_id, body.group_instance_id, body.generation_id)
        except KafkaError as error:
            return {"error_code": error.code}
        return {}

    async def leave(self, client: Client, request: Request) -> Reply:
        body, replies = request.body, []
        try:
            group = await self._admit(client, body.group_id)
            if request.version < 3:
                group.leave(body.member_id, None)
        except KafkaError as error:
            return {"error_code": error.code}
        for each in body.members:
            replies.append({"member_id": each.member_id, "group_instance_id": each.group_instance_id})
            try:
                group.leave(each.member_id, each.group_instance_id)
            except KafkaError as error:
                replies[-1]["error_code"] = error.code
        return {"members": replies}

    async def commit(self, client: Client, request: Request) -> Reply:
        body = request.body
        generation = body.generation_id_or_member_epoch
        try:
            group = await self._admit(client, body.group_id)
            if generation >= 0 or group.members:  # otherwise the client assigns its own partitions
                group.check_commit(body.member_id, body.group_instance_id, generation)
            codes = await self._call(self._commit, client, body, generation if generation >= 0 else None)
            if codes is None:  # another broker has coordinated the group meanwhile
                if group.generation == generation:
                    group.rebalance()
                raise KafkaError(Code.ILLEGAL_GENERATION)
        except KafkaError as error:
            return {"topics": _partition_codes(body.topics, {}, error.code)}
        return {"topics": _partition_codes(body.topics, codes, Code.NONE)}

    def _commit(self, client: Client, body: Any, generation: int | None) -> dict[tuple[str, int], Code] | None:
        """Returns the errors by topic and partition, or None if the generation is stale."""
        partitions = Partitions(client, (each.name for each in body.topics), "subscriber.use")
        codes: dict[tuple[str, int], Code] = {}
        offsets = []
        for name, each in [(topic.name, each) for topic in body.topics for each in topic.partitions]:
            try:
                with client.translated():
                    topic, current = partitions.find(name, each.partition_index)
                metadata = (each.committed_metadata or "").encode()
                if len(metadata) > _MAX_METADATA:
                    raise KafkaError(Code.OFFSET_METADATA_TOO_LARGE)
            except KafkaError as error:
                codes[name, each.partition_index] = error.code
                continue
            lineage = lineage_of(topic, current.lineage, each.committed_leader_epoch)
            # The position in an earlier topic with this name says nothing about this one, which is still unread.
            offset, lineage = (0, current.lineage) if lineage is None else (each.committed_offset, lineage)
            offsets.append(GroupOffset(topic.id, name, current.partition, offset, lineage, metadata))
        return codes if not offsets or self._catalog.commit(body.group_id, generation, offsets) else None

    async def fetch_offsets(self, client: Client, request: Request) -> Reply:
        body = request.body
        try:
            await self._admit(client, body.group_id)
            return {"topics": await self._call(self._committed, client, body)}
        except KafkaError as error:
            failed = {"committed_offset": -1, "error_code": error.code}
            topics = [
                {"name": each.name, "partitions": [{"partition_index": p} | failed for p in each.partition_indexes]}
                for each in (body.topics if request.version < 2 else ())
            ]
            return {"error_code": error.code, "topics": topics}

    def _committed(self, client: Client, body: Any) -> list[Reply]:
        caller = client.caller
        found = {(each.topic, each.partition): each for each in self._catalog.offsets(body.group_id)}
        asked: dict[str, list[int]] = {each.name: each.partition_indexes for each in body.topics or ()}
        for name, partition in sorted(found) if body.topics is None else ():
            if caller.can(_USE, name):
                asked.setdefault(name, []).append(partition)
        partitions = Partitions(client, asked.keys() & {name for name, _ in found}, "subscriber.use")

        def answer(name: str, partition: int) -> Reply:
            reply: Reply = {"partition_index": partition, "committed_offset": -1}
            try:
                with client.translated():
                    caller.may(_USE, name)
                    if (committed := found.get((name, partition))) is None:
                        return reply
                    topic, current = partitions.find(name, partition)
                    reused = None
                    if committed.lineage != current.lineage:  # the group continues where the log was rewritten
                        reused = topic.reader.check_lineage(partition, committed.offset, committed.lineage)
            except KafkaError as error:
                if error.code == Code.KAFKA_STORAGE_ERROR:
                    raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE) from error
                return reply | {"error_code": error.code}
            if committed.topic_id != topic.id:
                return reply
            return reply | {
                "committed_offset": committed.offset if reused is None else reused,
                "committed_leader_epoch": epoch_of(topic.created_at, current.lineage),
                "metadata": committed.metadata.decode(),
            }

        return [{"name": name, "partitions": [answer(name, p) for p in listed]} for name, listed in asked.items()]

    async def delete_offsets(self, client: Client, request: Request) -> Reply:
        body = request.body

        def delete(subscribed: Collection[str]) -> dict[tuple[str, int], Code]:
            if self._catalog.protocol_type(body.group_id) is None:
                raise KafkaError(Code.GROUP_ID_NOT_FOUND)
            codes, allowed = {}, []
            for key in [(topic.name, each.partition_index) for topic in body.topics for each in topic.partitions]:
                if not client.caller.can(_USE, key[0]):
                    codes[key] = Code.TOPIC_AUTHORIZATION_FAILED
                elif key[0] in subscribed:
                    codes[key] = Code.GROUP_SUBSCRIBED_TO_TOPIC
                else:
                    allowed.append(key)
            self._catalog.drop_offsets(body.group_id, allowed)
            return codes

        try:
            group = await self._admit(client, body.group_id)
            return {"topics": _partition_codes(body.topics, await self._call(delete, group.topics), Code.NONE)}
        except KafkaError as error:
            return {"error_code": error.code}

    async def describe(self, client: Client, request: Request) -> Reply:
        replies = []
        for name in request.body.groups:
            try:
                group = await self._admit(client, name)
                stored = None if group.members else await self._call(self._catalog.protocol_type, name)
                replies.append({"group_id": name} | _description(group, stored))
            except KafkaError as error:
                replies.append({"group_id": name, "error_code": error.code})
        return {"groups": replies}

    async def list_groups(self, client: Client, request: Request) -> Reply:
        """Clients ask every broker, so each lists the groups that it coordinates."""
        subscribed = {name: group.topics for name, group in self._groups.items()}
        states = {name: group.state for name, group in self._groups.items()}
        wanted = {each.lower() for each in request.body.states_filter or ()}

        def visible() -> list[Reply]:
            nodes, caller, offsets = self._state.nodes(), client.caller, self._catalog.all_offsets()
            return [
                {"group_id": name, "protocol_type": protocol_type, "group_state": states.get(name, EMPTY)}
                for name, protocol_type in self._catalog.protocol_types().items()
                if nodes.owner(f"group {name}") == nodes.own
                and (not wanted or states.get(name, EMPTY).lower() in wanted)
                and client.can_somewhere(_USE)
                and all(caller.can(_USE, topic) for topic in {each.topic for each in offsets.get(name, ())})
                and all(caller.can(_USE, topic) for topic in subscribed.get(name, ()))
            ]

        try:
            return {"groups": await self._call(visible)}
        except KafkaError as error:
            return {"error_code": error.code}

    async def delete(self, client: Client, request: Request) -> Reply:
        def drop(name: str) -> None:
            if not all(client.caller.can(_USE, each.topic) for each in self._catalog.offsets(name)):
                raise KafkaError(Code.GROUP_AUTHORIZATION_FAILED)
            if not self._catalog.drop(name):
                raise KafkaError(Code.GROUP_ID_NOT_FOUND)

        replies = []
        for name in request.body.groups_names:
            replies.append({"group_id": name})
            try:
                if (await self._admit(client, name)).members:
                    raise KafkaError(Code.NON_EMPTY_GROUP)
                await self._call(drop, name)
            except KafkaError as error:
                replies[-1]["error_code"] = error.code
        return {"results": replies}

    async def _admit(self, client: Client, name: str, topics: frozenset[str] = frozenset()) -> Group:
        """Return the group, or a new empty one, if this broker coordinates it and the client may use it.

        Tokens name topics and not groups, so the client must be allowed to read all that the members subscribe to.
        """
        if not 0 < len(name) <= _MAX_NAME or "\0" in name:
            raise KafkaError(Code.INVALID_GROUP_ID)

        def check(needed: frozenset[str]) -> bool:
            caller, nodes = client.caller, self._state.nodes()
            if not (client.can_somewhere(_USE) and all(caller.can(_USE, each) for each in needed)):
                raise KafkaError(Code.GROUP_AUTHORIZATION_FAILED)
            return nodes.owner(f"group {name}") == nodes.own

        coordinates = await self._call(check, topics | self._groups[name].topics if name in self._groups else topics)
        group = self._groups.get(name)
        if not coordinates:
            if group is not None:
                group.close(Code.NOT_COORDINATOR)
            raise KafkaError(Code.NOT_COORDINATOR)
        next_generation = functools.partial(self._call, self._catalog.next_generation, name)
        return group or Group(next_generation, functools.partial(self._forget_if_empty, name))

    def _forget_if_empty(self, name: str) -> None:
        if name in self._groups and not self._groups[name].members:
            del self._groups[name]

    async def _call(self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Run in a thread. After a failure of the store, clients look for the coordinator again and retry."""
        try:
            return await asyncio.to_thread(function, *arguments)
        except Unauthorized:
            raise
        except JjqError as error:
            log.warning("a request of a consumer group failed: %s", error)
            refused = isinstance(error, StoreReadOnly) and self._state.store.read_only
            raise KafkaError(Code.GROUP_AUTHORIZATION_FAILED if refused else Code.COORDINATOR_NOT_AVAILABLE) from error


def _application(client: Client, request: Request) -> Application:
    body = request.body
    if body.session_timeout_ms not in _SESSION_MS:
        raise KafkaError(Code.INVALID_SESSION_TIMEOUT)
    protocols = {each.name: each.metadata for each in body.protocols}
    try:
        if len(body.protocol_type) > _MAX_NAME or "\0" in body.protocol_type:
            raise ValueError("invalid protocol type")
        subscriptions = map(subscribed_topics, protocols.values()) if body.protocol_type == "consumer" else ()
        topics = frozenset[str]().union(*subscriptions)
    except ValueError as error:
        raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL) from error
    session_s = body.session_timeout_ms / 1000
    rebalance_s = body.rebalance_timeout_ms / 1000 if body.rebalance_timeout_ms > 0 else session_s
    return Application(
        body.group_instance_id,
        request.client_id[:_MAX_NAME],
        client.host,
        session_s,
        rebalance_s,
        body.protocol_type,
        protocols,
        topics,
    )


def _description(group: Group, stored_type: str | None) -> Reply:
    if not group.members:
        return {"group_state": "Dead" if stored_type is None else EMPTY, "protocol_type": stored_type or ""}
    stable = group.state == STABLE
    return {
        "group_state": group.state,
        "protocol_type": group.protocol_type,
        "protocol_data": group.protocol if stable else "",
        "members": [
            {
                "member_id": each.id,
                "group_instance_id": each.application.instance_id,
                "client_id": each.application.client_id,
                "client_host": f"/{each.application.host}",
                "member_metadata": each.application.protocols[group.protocol] if stable else b"",
                "member_assignment": each.assignment if stable else b"",
            }
            for each in group.members.values()
        ],
    }


def _partition_codes(topics: list[Any], codes: dict[tuple[str, int], Code], default: Code) -> list[Reply]:
    return [
        {
            "name": topic.name,
            "partitions": [
                {
                    "partition_index": p.partition_index,
                    "error_code": codes.get((topic.name, p.partition_index), default),
                }
                for p in topic.partitions
            ],
        }
        for topic in topics
    ]
