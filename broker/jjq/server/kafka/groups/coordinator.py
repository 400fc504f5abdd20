"""Requests about consumer groups.

One broker coordinates each group. The catalog has the group's members, offsets and generation. It refuses a commit
from an earlier generation.
"""

import asyncio
import functools
import time
import uuid
from collections.abc import Collection
from typing import Any

from jjq.errors import Unauthorized
from jjq.server.kafka import permissions
from jjq.server.kafka.codes import Code, KafkaError, ProtocolError
from jjq.server.kafka.groups import commits, consumer_messages, handover
from jjq.server.kafka.groups.assignors import Subscriptions
from jjq.server.kafka.groups.commits import USE_PERMISSION
from jjq.server.kafka.groups.consumer_group import JOIN, ConsumerGroup
from jjq.server.kafka.groups.group import EMPTY, STABLE, JoinRequest
from jjq.server.kafka.groups.saved_groups import AnyGroup, SavedClassicGroup, SavedConsumerGroup, SavedGroups
from jjq.server.kafka.groups.subscriptions import TopicList, check_size
from jjq.server.kafka.listeners import broker_addresses
from jjq.server.kafka.messages import Reply, Request, assigned_partitions, subscribed_topics
from jjq.server.kafka.state import Client, Nodes, ServerState
from jjq.server.operations.internals import GroupState

_KEY_TYPES = (0, 1)  # of FindCoordinator: a group and a transactional ID
_SESSION_MS = range(1000, 30 * 60_000 + 1)
_MAX_NAME = 255
_MAX_OFFERED_IDS = 10_000
# These two are the first JoinGroup versions with each feature.
_ID_REQUIRED_FROM = 4
_SKIP_ASSIGNMENT_FROM = 9
_MANY_GROUPS_FROM = 8  # the first OffsetFetch version with a list of groups


def find_coordinator(client: Client, request: Request) -> Reply:
    if request.body.key_type not in _KEY_TYPES:
        return {"error_code": Code.INVALID_REQUEST, "error_message": "unknown key type", "node_id": -1, "port": -1}
    nodes = client.state.nodes()
    node_id = nodes.coordinator(request.body.key).id
    address = broker_addresses(client, nodes).get(node_id)
    if address is None:
        message = "the coordinator has no second_kafka_port"
        return {"error_code": Code.COORDINATOR_NOT_AVAILABLE, "error_message": message, "node_id": -1, "port": -1}
    return {"error_message": None, "node_id": node_id, "host": address.host, "port": address.port}


class GroupCoordinator:
    """Answers the requests about groups. Used from the event loop."""

    def __init__(self, state: ServerState) -> None:
        self._state = state
        self._groups = SavedGroups(state)
        self._catalog = self._groups.catalog
        self._call = self._groups.call
        self._topics = TopicList(state.store)
        # The group and ID of each client that was given an ID but has not yet joined with it, oldest first.
        self._offered_ids: dict[tuple[str, str], bool] = {}

    async def join(self, client: Client, request: Request) -> Reply:
        """Answer JoinGroup, which waits until the group's next generation has formed."""
        body = request.body
        try:
            join_request = _parse_join_request(client, request)
            group = await self._access_group(client, body.group_id, [body.member_id], join_request.topics)
            instance_id = join_request.instance_id if join_request.protocol_type == "consumer" else None
            if isinstance(group, SavedConsumerGroup) and instance_id is not None:
                # A static member has restarted with the classic protocol, so remove its stopped predecessor.
                await group.change(lambda state: state.remove_if_away(instance_id))
                group = await self._access_group(client, body.group_id, [body.member_id], join_request.topics)
            if isinstance(group, SavedConsumerGroup):
                if join_request.protocol_type != "consumer":
                    raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL)
                raise _wait_for_other_protocol(client, group)
            if not body.member_id and join_request.instance_id is None and request.version >= _ID_REQUIRED_FROM:
                # Give the client an ID, and make it join again with that ID. Otherwise, a client that abandoned its
                # first request would come back as a second member.
                return {
                    "error_code": Code.MEMBER_ID_REQUIRED,
                    "member_id": self._offer_member_id(body.group_id, join_request),
                }
            member_id = body.member_id
            new_id = ""
            leader = group.leader
            is_first_join_with_offered_id = self._offered_ids.pop((body.group_id, member_id), False)
            if is_first_join_with_offered_id:
                member_id, new_id = "", member_id
            if not member_id:
                self._check_member_limit()
                self._groups.activate(group)
            join_result = await group.join(member_id, join_request, new_id)
            # Save a static member's new ID, or the next coordinator would load the old ID and fence the member.
            if join_request.instance_id is not None:
                await group.save()
        except KafkaError as error:
            return {"error_code": error.code, "member_id": body.member_id}
        if join_result.members and len(join_result.members) < len(group.members):
            message = (
                f"some members of the group {group.name!r} get no partitions, because no member's token may read all "
                "of the group's topics; complete the deployment, or give one member such a token"
            )
            self._state.refusals.warn(("leader", group.name), message)
        # An older client cannot be told to skip the assignment, so tell it that it is not the leader.
        if join_result.skip_assignment and request.version < _SKIP_ASSIGNMENT_FROM:
            join_result = join_result._replace(leader=leader, members=[])
        return {
            "generation_id": join_result.generation,
            "protocol_type": join_request.protocol_type,
            "protocol_name": join_result.protocol,
            "leader": join_result.leader,
            "skip_assignment": join_result.skip_assignment,
            "member_id": join_result.member_id,
            "members": [
                {
                    "member_id": member.id,
                    "group_instance_id": member.join_request.instance_id,
                    "metadata": member.join_request.protocols.get(join_result.protocol, b""),
                }
                for member in join_result.members
            ],
        }

    def _check_member_limit(self) -> None:
        if (
            sum(len(group.members) for group in self._groups.active_groups.values())
            >= self._state.settings.max_subscriptions
        ):
            raise KafkaError(Code.GROUP_MAX_SIZE_REACHED)

    def _offer_member_id(self, group: str, join_request: JoinRequest) -> str:
        if len(self._offered_ids) >= _MAX_OFFERED_IDS:
            del self._offered_ids[next(iter(self._offered_ids))]
        member_id = join_request.new_member_id()
        self._offered_ids[group, member_id] = True
        return member_id

    async def sync(self, client: Client, request: Request) -> Reply:
        body = request.body
        assignments = {member.member_id: member.assignment for member in body.assignments}
        try:
            group = _require_classic(await self._access_group(client, body.group_id, [body.member_id]))
            assignment = await group.sync(body.member_id, body.group_instance_id, body.generation_id, assignments)
            await group.save()  # before the member gets partitions, so that the next coordinator knows their owner
            if group.protocol_type == "consumer":
                await self._hand_over_partitions(group, body, assignment)
        except KafkaError as error:
            return {"error_code": error.code}
        return {"assignment": assignment, "protocol_type": group.protocol_type, "protocol_name": group.protocol}

    async def _hand_over_partitions(self, group: SavedClassicGroup, body: Any, assignment: bytes) -> None:
        """Wait until no transaction has offsets in a member's new partitions, and record the member as their owner.

        Overdue transactions are ended. The new generation is already saved, so the former owners can add no further
        offsets. The `handover` module explains why the wait is needed.
        """
        partitions = (
            (topic, number) for topic, numbers in assigned_partitions(assignment).items() for number in numbers
        )
        grants = {
            partition: body.member_id for partition in partitions if group.owners.get(partition) != body.member_id
        }
        start_time = time.monotonic()
        is_overdue = False
        while len(grants) > 0 and await self._call(
            handover.has_pending_offsets, self._state, group.name, grants, is_overdue
        ):
            await asyncio.sleep(handover.POLL_S)
            group.heartbeat(body.member_id, body.group_instance_id, body.generation_id)
            session_s = group.members[body.member_id].join_request.session_s
            is_overdue = time.monotonic() - start_time > min(handover.WAIT_S, session_s / 2)
        if grants and group.generation == body.generation_id:
            await group.set_owners(grants)

    async def heartbeat(self, client: Client, request: Request) -> Reply:
        body = request.body
        try:
            group = _require_classic(await self._access_group(client, body.group_id, [body.member_id]))
            group.heartbeat(body.member_id, body.group_instance_id, body.generation_id)
        except KafkaError as error:
            return {"error_code": error.code}
        return {}

    async def consumer_heartbeat(self, client: Client, request: Request) -> Reply:
        """Answer ConsumerGroupHeartbeat, with which a member joins, stays in or leaves a group.

        A join converts a classic group to the consumer protocol, once that group has no members.
        """
        body = request.body
        is_join = request.body.member_epoch == JOIN
        if is_join and not body.member_id and request.version == 0:  # from version 1, the client chooses its ID
            body.member_id = str(uuid.uuid4())

        def transition(saved_group: SavedConsumerGroup, state: ConsumerGroup) -> ConsumerGroup:
            topics = self._topics.get(fresh=is_join)
            beat = consumer_messages.read_heartbeat(client, request, state, topics)
            find_unstable = functools.partial(
                handover.withhold_partitions, self._state, saved_group.name, saved_group.withheld_since
            )
            return state.heartbeat(beat._replace(find_unstable=find_unstable), topics, time.monotonic())

        try:
            consumer_messages.check_heartbeat(body)
            group = await self._access_group(client, body.group_id, [body.member_id], frozenset() if is_join else None)
            if is_join and (
                isinstance(group, SavedClassicGroup) or not group.value.find(body.member_id, body.instance_id)
            ):
                self._check_member_limit()
            if isinstance(group, SavedClassicGroup):
                if not is_join:
                    raise KafkaError(Code.UNKNOWN_MEMBER_ID)
                if group.members and group.protocol_type != "consumer":
                    raise KafkaError(Code.GROUP_ID_NOT_FOUND, f"{group.name!r} is not a group of consumers")
                if group.members and body.instance_id is not None:
                    group.remove_predecessor(body.instance_id, body.member_id)
                    await group.save()
                if group.members:
                    raise _wait_for_other_protocol(client, group)
                group = self._groups.convert(group)
            return consumer_messages.heartbeat_reply(body, await group.change(functools.partial(transition, group)))
        except KafkaError as error:
            return {"error_code": error.code, "error_message": error.message}

    async def leave(self, client: Client, request: Request) -> Reply:
        """Answer LeaveGroup, which names one member before version 3, and a list of members from then on."""
        body = request.body

        async def remove_member(member_id: str, instance_id: str | None) -> Reply:
            reply: Reply = {"member_id": member_id, "group_instance_id": instance_id}
            try:
                if isinstance(group, SavedConsumerGroup):  # an administrator removes the member
                    await group.change(lambda state: state.remove({state.member(member_id, instance_id).id}))
                elif not self._offered_ids.pop((body.group_id, member_id), False):
                    group.leave(member_id, instance_id)
            except KafkaError as error:
                reply["error_code"] = error.code
            return reply

        ids = [body.member_id] if request.version < 3 else [member.member_id for member in body.members]
        try:
            # Administrators may omit the member IDs.
            group = await self._access_group(client, body.group_id, ids if all(ids) else None)
            members = [await remove_member(member.member_id, member.group_instance_id) for member in body.members]
            reply = await remove_member(body.member_id, None) if request.version < 3 else {"members": members}
            if isinstance(group, SavedClassicGroup):
                await group.save()
        except KafkaError as error:
            return {"error_code": error.code}
        return reply

    async def commit(self, client: Client, request: Request) -> Reply:
        """Answer OffsetCommit or TxnOffsetCommit."""
        body = request.body
        is_transactional = commits.is_transactional(request.body)

        def check_epoch(state: ConsumerGroup) -> None:
            partitions = (
                (topic.name, partition.partition_index) for topic in body.topics for partition in topic.partitions
            )
            state.check_epoch(body.member_id, commits.generation_of(body), partitions)

        try:
            group = await self._access_group(client, body.group_id, [body.member_id])
            # Older transactional producers send only the group's name, so their membership cannot be checked.
            if is_transactional and not body.member_id and body.generation_id < 0:
                codes = await self._call(commits.commit, client, body, None) or {}
            elif isinstance(group, SavedConsumerGroup):
                codes = await group.commit(check_epoch, functools.partial(commits.commit, client, body))
            else:
                codes = await self._commit_classic(client, body, group)
        except KafkaError as error:
            if is_transactional and error.code in (Code.STALE_MEMBER_EPOCH, Code.REBALANCE_IN_PROGRESS):
                # A producer aborts its transaction after ILLEGAL_GENERATION, but the other two codes make it fail.
                error.code = Code.ILLEGAL_GENERATION
            return commits.build_reply(body.topics, {}, error.code)
        group.has_epochs = commits.has_epochs(body)
        return commits.build_reply(body.topics, codes)

    async def _commit_classic(self, client: Client, body: Any, group: SavedClassicGroup) -> commits.PartitionErrors:
        """Commit offsets for a classic group, and return the errors of single partitions. Raises KafkaError."""
        generation = commits.generation_of(body)
        # A client that assigns its own partitions sends no generation. It may commit only while the group is empty.
        if generation >= 0 or group.members:
            group.check_commit(body.member_id, body.group_instance_id, generation)
        codes = await self._call(commits.commit, client, body, generation if generation >= 0 else None)
        if codes is None:
            # The catalog has a newer generation. If this broker did not start it, another broker has taken over.
            if group.generation == generation and group.state == STABLE:
                group.close(Code.NOT_COORDINATOR)
            raise KafkaError(Code.ILLEGAL_GENERATION)
        if commits.is_transactional(body) and body.group_instance_id and body.member_id not in group.members:
            # The static member was replaced during the commit. Its successor has the same generation, and may not have
            # waited for this transaction.
            raise KafkaError(Code.ILLEGAL_GENERATION)
        return codes

    async def fetch_offsets(self, client: Client, request: Request) -> Reply:
        async def answer(query: Any, member_id: str | None = None, epoch: int = -1) -> Reply:
            try:
                group = await self._access_group(client, query.group_id, [])  # each topic is authorised below
                if isinstance(group, SavedConsumerGroup) and member_id and epoch > JOIN:
                    group.value.check_epoch(member_id, epoch)
                topics = await self._call(
                    commits.fetch_offsets, client, query, group.has_epochs, request.body.require_stable
                )
            except KafkaError as error:
                failure = {"committed_offset": -1, "error_code": error.code}
                topics = [
                    {
                        "name": topic.name,
                        "partitions": [{"partition_index": p} | failure for p in topic.partition_indexes],
                    }
                    for topic in (query.topics if request.version < 2 else ())
                ]
                return {"group_id": query.group_id, "error_code": error.code, "topics": topics}
            return {"group_id": query.group_id, "topics": topics}

        if request.version < _MANY_GROUPS_FROM:
            return await answer(request.body)
        return {"groups": [await answer(query, query.member_id, query.member_epoch) for query in request.body.groups]}

    async def delete_offsets(self, client: Client, request: Request) -> Reply:
        body = request.body
        try:
            group = await self._access_group(client, body.group_id)
            return commits.build_reply(
                body.topics, await self._call(commits.delete_offsets, client, body, group.topics)
            )
        except KafkaError as error:
            return {"error_code": error.code}

    async def describe(self, client: Client, request: Request) -> Reply:
        replies = []
        for name in request.body.groups:
            try:
                group = await self._access_group(client, name)
                stored_type = None if group.members else await self._call(self._catalog.protocol_type, name)
                replies.append({"group_id": name} | _describe_classic_group(group, stored_type))
                if request.body.include_authorized_operations:
                    replies[-1]["authorized_operations"] = permissions.ON_GROUP
            except KafkaError as error:
                replies.append({"group_id": name, "error_code": error.code})
        return {"groups": replies}

    async def consumer_describe(self, client: Client, request: Request) -> Reply:
        """Describe groups that use the consumer protocol.

        A classic group gets GROUP_ID_NOT_FOUND, after which clients try DescribeGroups.
        """
        replies = []
        for name in request.body.group_ids:
            try:
                if isinstance(group := await self._access_group(client, name), SavedConsumerGroup):
                    state = group.value
                elif not group.members and group.loaded_kind == SavedConsumerGroup.kind:
                    state = ConsumerGroup(group.saved_generation)
                else:
                    raise KafkaError(Code.GROUP_ID_NOT_FOUND, "the group does not use group.protocol=consumer")
                replies.append({"group_id": name} | consumer_messages.describe_group(state))
                if request.body.include_authorized_operations:
                    replies[-1]["authorized_operations"] = permissions.ON_GROUP
            except KafkaError as error:
                replies.append({"group_id": name, "error_code": error.code, "error_message": error.message})
        return {"groups": replies}

    async def list_groups(self, client: Client, request: Request) -> Reply:
        """List only the groups that this broker coordinates, because clients ask every broker."""
        active_groups = {
            name: (group.state, group.kind, set(group.topics)) for name, group in self._groups.active_groups.items()
        }
        states = set(map(str.lower, request.body.states_filter))
        kinds = set(map(str.lower, request.body.types_filter))

        def list_visible_groups() -> list[Reply]:
            nodes = self._state.nodes()
            offsets = self._catalog.all_offsets()
            replies = []
            saved_groups = {
                name: (group.membership.state if group.membership else EMPTY, group.kind, group.topics)
                for name, group in self._catalog.states().items()
            }
            for name, protocol_type in self._catalog.protocol_types().items():
                state, kind, topics = (
                    active_groups.get(name) or saved_groups.get(name) or (EMPTY, SavedClassicGroup.kind, set())
                )
                topics |= {offset.topic for offset in offsets.get(name, ())}
                matches_filters = (not states or state.lower() in states) and (not kinds or kind in kinds)
                is_listed = matches_filters and nodes.coordinator(name) == nodes.own_node
                if (
                    is_listed
                    and client.can_somewhere(USE_PERMISSION)
                    and all(client.caller.can(USE_PERMISSION, topic) for topic in topics)
                ):
                    replies.append(
                        {"group_id": name, "protocol_type": protocol_type, "group_state": state, "group_type": kind}
                    )
            return replies

        try:
            return {"groups": await self._call(list_visible_groups)}
        except KafkaError as error:
            return {"error_code": error.code}

    async def delete(self, client: Client, request: Request) -> Reply:
        replies = []
        for name in request.body.groups_names:
            replies.append({"group_id": name})
            try:
                if (await self._access_group(client, name)).members:
                    raise KafkaError(Code.NON_EMPTY_GROUP)
                await self._call(commits.delete_group, client, name)
            except KafkaError as error:
                replies[-1]["error_code"] = error.code
        return {"results": replies}

    async def _access_group(
        self,
        client: Client,
        name: str,
        member_ids: Collection[str] | None = None,
        join_topics: frozenset[str] | None = None,
    ) -> AnyGroup:
        """Return the group, or a new empty one, if this broker coordinates it and the client may use it.

        The client must be allowed to read the topics of the members for which it acts: those with `member_ids`, or by
        default all members. A join passes the topics that it asks for as `join_topics`.
        """
        if not 0 < len(name) <= _MAX_NAME or "\0" in name:
            raise KafkaError(Code.INVALID_GROUP_ID)

        def check_access(live_members: Subscriptions | None) -> tuple[Nodes, GroupState]:
            """Check the client's permissions, and return the brokers and the group's saved state.

            `live_members` is None if the group is not in memory. Only then is its state read from the catalog.
            """
            nodes = self._state.nodes()
            saved_state = (
                self._catalog.state(name) if live_members is None and nodes.coordinates(name) else GroupState()
            )
            members = live_members or {member.id: frozenset(member.topics) for member in saved_state.members}
            subscriptions = [members[key] for key in (members if member_ids is None else member_ids) if key in members]
            commits.check_topics(client, name, (join_topics or frozenset()).union(*subscriptions))
            if join_topics is not None and not subscriptions and nodes.coordinates(name):
                commits.check_newcomer(client, name, frozenset[str]().union(*members.values()))
            return nodes, saved_state

        active_group = self._groups.active_groups.get(name)
        nodes, saved_state = await self._call(
            check_access, None if active_group is None else active_group.subscriptions
        )
        if nodes.coordinates(name):
            if active_group is not None and active_group.is_stale:
                active_group.close(Code.NOT_COORDINATOR)
            if (
                active_group is not None and name not in self._groups.active_groups
            ):  # it has just been emptied or closed
                return await self._access_group(client, name, member_ids, join_topics)
            return self._groups.get(name, saved_state)
        if (active_group := self._groups.active_groups.get(name)) is not None:
            active_group.close(Code.NOT_COORDINATOR)
        # If another broker has this broker's address, NOT_COORDINATOR would send the client back to the same address on
        # the same connection. Close the connection instead.
        if nodes.is_replaced:
            message = (
                f"another broker also advertises {nodes.own_node.host}:{nodes.own_node.port}, so this one serves no "
                "consumer groups; give each broker its own advertise_host or advertise_kafka_port"
            )
            self._state.refusals.warn("replaced", message)
            raise ProtocolError(message)
        raise KafkaError(Code.NOT_COORDINATOR)


def _require_classic(group: AnyGroup) -> SavedClassicGroup:
    if isinstance(group, SavedConsumerGroup):
        raise KafkaError(Code.UNKNOWN_MEMBER_ID)
    return group


def _wait_for_other_protocol(client: Client, group: AnyGroup) -> KafkaError:
    """Log why a member cannot join yet, and return an error after which clients retry without failing."""
    message = (
        f"a new member of the group {group.name!r} is waiting until the members with group.protocol={group.kind} have "
        "left, because a group cannot mix protocols"
    )
    client.state.refusals.warn(("protocol", group.name), message, client=client.host)
    return KafkaError(Code.COORDINATOR_LOAD_IN_PROGRESS, message)


def _is_granted(client: Client, topic: str) -> bool:
    try:
        return client.caller.is_granted(USE_PERMISSION, topic)
    except Unauthorized:  # the token was revoked while its member waited for the others
        return False


def _parse_join_request(client: Client, request: Request) -> JoinRequest:
    body = request.body
    if body.session_timeout_ms not in _SESSION_MS:
        raise KafkaError(Code.INVALID_SESSION_TIMEOUT)
    protocols = {protocol.name: protocol.metadata for protocol in body.protocols}
    check_size(client, body.group_id, sum(len(name) + len(metadata) for name, metadata in protocols.items()))
    try:
        if len(body.protocol_type) > _MAX_NAME or "\0" in body.protocol_type:
            raise ValueError("invalid protocol type")
        subscriptions = map(subscribed_topics, protocols.values()) if body.protocol_type == "consumer" else ()
        topics = frozenset[str]().union(*subscriptions)
    except ValueError as error:
        raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL) from error
    session_s = body.session_timeout_ms / 1000
    rebalance_s = body.rebalance_timeout_ms / 1000 if body.rebalance_timeout_ms > 0 else session_s
    return JoinRequest(
        body.group_instance_id,
        request.client_id[:_MAX_NAME],
        client.host,
        session_s,
        rebalance_s,
        body.protocol_type,
        protocols,
        topics,
        functools.partial(_is_granted, client),
    )


def _describe_classic_group(group: AnyGroup, stored_type: str | None) -> Reply:
    """Describe a classic group. As in Kafka, the members of the consumer protocol are not shown here."""
    if isinstance(group, SavedConsumerGroup) or not group.members:
        return {"group_state": "Dead" if stored_type is None else EMPTY, "protocol_type": stored_type or ""}
    is_stable = group.state == STABLE
    return {
        "group_state": group.state,
        "protocol_type": group.protocol_type,
        "protocol_data": group.protocol if is_stable else "",
        "members": [
            {
                "member_id": member.id,
                "group_instance_id": member.join_request.instance_id,
                "client_id": member.join_request.client_id,
                "client_host": f"/{member.join_request.host}",
                "member_metadata": member.join_request.protocols[group.protocol] if is_stable else b"",
                "member_assignment": member.assignment if is_stable else b"",
            }
            for member in group.members.values()
        ],
    }
