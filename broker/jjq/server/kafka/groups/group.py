"""The membership of one consumer group, under Kafka's classic protocol. It runs on the event loop and does no I/O.

A rebalance has two steps. All members join, and the group gets a new generation. Its leader then sends the assignments,
which the other members are waiting for.
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.messages import owns_partitions

EMPTY = "Empty"
JOINING = "PreparingRebalance"
SYNCING = "CompletingRebalance"
STABLE = "Stable"
# An empty group waits this long for further members. Clients also rely on a pause to load their topics' metadata.
INITIAL_DELAY_S = 1.0
_COOPERATIVE = "cooperative-sticky"  # its members keep their partitions while they rejoin
_NO_PARTITIONS = bytes(6) + b"\xff" * 4  # a consumer's empty assignment; Java fails on one without any bytes


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A client's request to join. `protocols` maps names to metadata, in order of preference.

    `is_granted` tells, without blocking, whether the client's token may read a topic other than its own `topics`.
    """

    instance_id: str | None  # set for a static member
    client_id: str
    host: str
    session_s: float
    rebalance_s: float
    protocol_type: str
    protocols: Mapping[str, bytes]
    topics: frozenset[str]
    is_granted: Callable[[str], bool] = lambda _: False

    def can_read(self, topics: frozenset[str]) -> bool:
        return all(map(self.is_granted, topics - self.topics))

    def new_member_id(self) -> str:
        return f"{(self.instance_id or self.client_id)[:200]}-{uuid.uuid4()}"


@dataclass(eq=False, slots=True)
class ClassicMember:
    id: str
    join_request: JoinRequest
    assignment: bytes = b""
    join_future: asyncio.Future[JoinResult] | None = field(default=None, repr=False)
    sync_future: asyncio.Future[bytes] | None = field(default=None, repr=False)
    expiry: asyncio.TimerHandle | None = field(default=None, repr=False)


class JoinResult(NamedTuple):
    generation: int
    protocol: str
    leader: str
    member_id: str
    members: list[ClassicMember]  # only for the leader
    skip_assignment: bool = False  # a static leader has restarted, and must keep the current assignments


class ClassicGroup:
    """The members of a classic group, and the state of its rebalance.

    `next_generation` saves and returns a new generation, or raises KafkaError.
    `on_change` is called when a member has been removed or replaced, and when the assignments have arrived.
    """

    def __init__(self, next_generation: Callable[[], Awaitable[int]], on_change: Callable[[], object]) -> None:
        self._next_generation = next_generation
        self._on_change = on_change
        self.members: dict[str, ClassicMember] = {}
        self.state = EMPTY
        self.generation = -1
        self.protocol_type = self.protocol = self.leader = ""
        self._deadline: asyncio.TimerHandle | None = None  # ends the current step of a rebalance
        self._completion_task: asyncio.Task[None] | None = None
        self._revoking_ids: set[str] = set()  # see `_find_hidden_owners`
        self._successors: set[str] = set()  # see `remove_predecessor`

    @property
    def topics(self) -> frozenset[str]:
        return frozenset().union(*(member.join_request.topics for member in self.members.values()))

    def resume(self, generation: int, members: Iterable[ClassicMember], *, stable: bool) -> None:
        """Take over the members of an earlier coordinator."""
        self.generation, self.members = generation, {member.id: member for member in members}
        for member in self.members.values():
            self._keep_alive(member)
        self._enter_state(STABLE if stable else JOINING)

    async def join(self, member_id: str, join_request: JoinRequest, new_id: str = "") -> JoinResult:
        """Add or update a member, and wait for the next generation unless no rebalance is needed.

        A client without a `member_id` becomes a new member, with `new_id` or else a random ID.
        """
        old_member = (
            self._require_member(member_id, join_request.instance_id)
            if member_id
            else self._find_static_member(join_request.instance_id)
        )
        self._check_protocols(join_request, old_member)
        self.protocol_type = join_request.protocol_type
        if old_member is not None and member_id:
            member = old_member
            # A member that rejoins unchanged has only missed a reply, so it needs no rebalance. The leader of a stable
            # group is the exception: it rejoins in order to change the assignments.
            is_settled = self.state == SYNCING or (self.state == STABLE and member.id != self.leader)
            is_unchanged = is_settled and join_request.protocols == member.join_request.protocols
            member.join_request = join_request
        else:
            member = ClassicMember(new_id or join_request.new_member_id(), join_request)
            is_unchanged = old_member is not None and self._replace_static_member(old_member, member)
            self.members[member.id] = member
        if is_unchanged:
            self._keep_alive(member)
            return self._build_join_result(member)._replace(
                skip_assignment=self.state == STABLE and member.id == self.leader
            )
        _fail_waiter(member.join_future, Code.REBALANCE_IN_PROGRESS)
        join_future = member.join_future = asyncio.Future[JoinResult]()
        self.rebalance()
        try:
            return await join_future
        except asyncio.CancelledError:  # the client has disconnected
            if member.join_future is join_future:
                member.join_future = None
                self._keep_alive(member)
            if not member_id:  # a new member has no partitions, so the group need not wait for it
                self._remove_and_rebalance(member)
            raise

    async def sync(
        self, member_id: str, instance_id: str | None, generation: int, assignments: Mapping[str, bytes]
    ) -> bytes:
        """Wait for the member's assignment. Only the leader's `assignments` count.

        A member gets no partitions if the leader may not read its topics. While such a member still has partitions to
        give up (`_revoking_ids`), the leader's assignments are ignored.
        """
        member = self._validate_member(member_id, instance_id, generation)
        if self.state == JOINING:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)
        if self.state == SYNCING and member.id in self._revoking_ids:
            return _NO_PARTITIONS
        if self.state == SYNCING and member.id == self.leader and not self._revoking_ids:
            self._enter_state(STABLE)
            for assignee in self.members.values():
                is_listed = member.join_request.can_read(assignee.join_request.topics)
                assignee.assignment = assignments.get(assignee.id, b"") if is_listed else _NO_PARTITIONS
                if assignee.sync_future is not None and not assignee.sync_future.done():
                    assignee.sync_future.set_result(assignee.assignment)
            self._on_change()
        if self.state == STABLE:
            return member.assignment
        _fail_waiter(member.sync_future, Code.REBALANCE_IN_PROGRESS)
        member.sync_future = asyncio.get_running_loop().create_future()
        try:
            return await member.sync_future
        finally:
            self._keep_alive(member)

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int) -> None:
        self._validate_member(member_id, instance_id, generation)
        if self.state == JOINING:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)

    def check_commit(self, member_id: str, instance_id: str | None, generation: int) -> None:
        """Raise KafkaError unless the member may commit now.

        Members may commit until they have all rejoined, and again once they have their assignments.
        """
        self._validate_member(member_id, instance_id, generation)
        if self.state == SYNCING and member_id not in self._revoking_ids:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)

    def leave(self, member_id: str, instance_id: str | None) -> None:
        """Remove a member. An administrator may name a static member by its instance ID alone."""
        static_member = None if member_id else self._find_static_member(instance_id)
        self._remove_and_rebalance(static_member or self._require_member(member_id, instance_id))

    def remove_predecessor(self, instance_id: str | None, successor_id: str) -> None:
        """Remove a static member that has restarted with the consumer protocol.

        A successor does so only once. Otherwise its retries would keep removing a duplicate that is still running.
        """
        if (member := self._find_static_member(instance_id)) is not None and successor_id not in self._successors:
            self._successors.add(successor_id)
            self._remove_and_rebalance(member)

    def close(self, code: Code) -> None:
        """Stop coordinating the group, and answer the waiting members with `code`. It does not call `on_change`."""
        for member in list(self.members.values()):
            self._drop_member(member, code)
        self._enter_state(EMPTY)

    def rebalance(self) -> None:
        """Start a rebalance unless one is running, and complete it if every member has joined."""
        if not self.members:
            self._enter_state(EMPTY)
            return
        delay = INITIAL_DELAY_S if self.state == EMPTY else 0
        if self.state != JOINING:
            self._enter_state(JOINING)
            for member in self.members.values():
                _fail_waiter(member.sync_future, Code.REBALANCE_IN_PROGRESS)
        if self._completion_task is None and self._all_joined():
            self._completion_task = asyncio.create_task(self._complete_join(delay))

    def _all_joined(self) -> bool:
        return self.state == JOINING and all(_is_waiting(member.join_future) for member in self.members.values())

    async def _complete_join(self, delay: float) -> None:
        """After `delay` seconds, start a new generation and answer all joins, if every member is still waiting."""
        try:
            await asyncio.sleep(delay)
            if not self._all_joined():
                return
            generation = await self._next_generation()
        except KafkaError as error:
            self.close(error.code)
            return
        finally:
            self._completion_task = None
        if not self._all_joined():  # a member disconnected meanwhile
            return
        self.generation, self.protocol = generation, self._choose_protocol()
        self.leader = self._choose_leader()
        self._revoking_ids = self._find_hidden_owners()
        self._enter_state(SYNCING)
        for member in self.members.values():
            assert member.join_future is not None
            member.join_future.set_result(self._build_join_result(member))
            member.join_future = None
            member.assignment = b""
            self._keep_alive(member)

    def _choose_leader(self) -> str:
        """Return the ID of the member that will assign the partitions.

        The current leader is preferred, and then the oldest member. Another member replaces that choice if its token
        may read the same subscriptions and more, because a leader cannot assign a topic that it may not read.
        """
        subscriptions = {member.join_request.topics for member in self.members.values()}
        leader = ""
        leader_coverage = set[frozenset[str]]()
        for member in sorted(self.members.values(), key=lambda member: member.id != self.leader):
            if (member_coverage := set(filter(member.join_request.can_read, subscriptions))) > leader_coverage:
                leader = member.id
                leader_coverage = member_coverage
            if leader_coverage == subscriptions:
                break
        return leader

    def _find_hidden_owners(self) -> set[str]:
        """Return the IDs of members that still hold partitions, but whose topics the leader may not read.

        The leader is not told of these members, and would reassign their partitions too early, so its assignments are
        not used. These members get an empty assignment, give up their partitions and rejoin, which starts the next
        generation.
        """
        leader = self.members[self.leader].join_request
        members = self.members.values() if self.protocol == _COOPERATIVE else ()
        hidden_members = (member for member in members if not leader.can_read(member.join_request.topics))
        return {member.id for member in hidden_members if owns_partitions(member.join_request.protocols[_COOPERATIVE])}

    def _build_join_result(self, member: ClassicMember) -> JoinResult:
        """Build the reply to a member's join.

        The leader is told only of the members whose topics it may read. Any others get no partitions.
        """
        candidates = self.members.values() if member.id == self.leader else ()
        members = [other for other in candidates if member.join_request.can_read(other.join_request.topics)]
        return JoinResult(self.generation, self.protocol, self.leader, member.id, members)

    def _choose_protocol(self) -> str:
        """Choose the protocol that most members prefer, among those that all support."""
        offers = [member.join_request.protocols for member in self.members.values()]
        candidates = set(offers[0]).intersection(*offers)
        return Counter(next(name for name in offer if name in candidates) for offer in offers).most_common(1)[0][0]

    def _check_protocols(self, join_request: JoinRequest, old_member: ClassicMember | None) -> None:
        other_offers = [member.join_request.protocols for member in self.members.values() if member is not old_member]
        same_type = join_request.protocol_type == self.protocol_type or not other_offers
        if not (join_request.protocol_type and same_type and set(join_request.protocols).intersection(*other_offers)):
            raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL)

    def _replace_static_member(self, old_member: ClassicMember, new_member: ClassicMember) -> bool:
        """Replace a restarted static member. Returns whether it can keep its assignment without a rebalance."""
        self._drop_member(old_member, Code.FENCED_INSTANCE_ID)
        new_member.assignment = old_member.assignment
        # The new member inherits the leadership, because the leader starts a rebalance when a topic gains partitions.
        if self.leader == old_member.id:
            self.leader = new_member.id
        self._on_change()
        is_compatible = (
            new_member.join_request.topics == old_member.join_request.topics
            and self.protocol in new_member.join_request.protocols
        )
        return is_compatible and self.state == STABLE and self.protocol_type == "consumer"

    def _enter_state(self, state: str) -> None:
        self.state = state
        if self._deadline is not None:
            self._deadline.cancel()
        if state in (JOINING, SYNCING):
            seconds = max(member.join_request.rebalance_s for member in self.members.values())
            self._deadline = asyncio.get_running_loop().call_later(seconds, self._drop_late_members)

    def _drop_late_members(self) -> None:
        for member in list(self.members.values()):
            if not _is_waiting(member.join_future if self.state == JOINING else member.sync_future):
                self._drop_member(member, Code.UNKNOWN_MEMBER_ID)
        self.rebalance()
        self._on_change()

    def _find_static_member(self, instance_id: str | None) -> ClassicMember | None:
        if instance_id is None:
            return None
        return next(
            (member for member in self.members.values() if member.join_request.instance_id == instance_id), None
        )

    def _require_member(self, member_id: str, instance_id: str | None) -> ClassicMember:
        member = self.members.get(member_id)
        if member is None:
            raise KafkaError(
                Code.FENCED_INSTANCE_ID if self._find_static_member(instance_id) else Code.UNKNOWN_MEMBER_ID
            )
        return member

    def _validate_member(self, member_id: str, instance_id: str | None, generation: int) -> ClassicMember:
        member = self._require_member(member_id, instance_id)
        if generation != self.generation:
            raise KafkaError(Code.ILLEGAL_GENERATION)
        self._keep_alive(member)
        return member

    def _keep_alive(self, member: ClassicMember) -> None:
        if member.expiry is not None:
            member.expiry.cancel()
        if member.id in self.members:
            member.expiry = asyncio.get_running_loop().call_later(
                member.join_request.session_s, self._expire_member, member
            )

    def _expire_member(self, member: ClassicMember) -> None:
        if not (
            _is_waiting(member.join_future) or _is_waiting(member.sync_future)
        ):  # a waiting client sends no heartbeats
            self._remove_and_rebalance(member)

    def _remove_and_rebalance(self, member: ClassicMember) -> None:
        if member.id in self.members:
            self._drop_member(member, Code.UNKNOWN_MEMBER_ID)
            self.rebalance()
            self._on_change()

    def _drop_member(self, member: ClassicMember, code: Code) -> None:
        del self.members[member.id]
        if member.expiry is not None:
            member.expiry.cancel()
        _fail_waiter(member.join_future, code)
        _fail_waiter(member.sync_future, code)


def _is_waiting(future: asyncio.Future[Any] | None) -> bool:
    return future is not None and not future.done()


def _fail_waiter(future: asyncio.Future[Any] | None, code: Code) -> None:
    if future is not None and not future.done():
        future.set_exception(KafkaError(code))
