"""The groups that one broker coordinates, and their copies in the catalog.

A group moves when a broker starts or stops. Its next coordinator loads the members, so they continue without a
rebalance, and a later rebalance waits until each of them has given up its partitions.
"""

import asyncio
import base64
import contextlib
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from typing import Any

from jjq.errors import JjqError, StoreReadOnly, Unauthorized
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.groups.assignors import Subscriptions
from jjq.server.kafka.groups.consumer_group import ConsumerGroup
from jjq.server.kafka.groups.consumer_membership import from_state, to_membership
from jjq.server.kafka.groups.group import STABLE, ClassicGroup, ClassicMember, JoinRequest
from jjq.server.kafka.groups.turns import CatalogTurns
from jjq.server.kafka.messages import assigned_partitions
from jjq.server.kafka.state import ServerState
from jjq.server.operations.internals import GroupState, Membership, SavedMember, cluster_of, internals

RENEW_S = 10.0


class _PersistentGroup:
    """Saves a group in the catalog. If another coordinator has saved it meanwhile, this broker closes the group."""

    def __init__(self, owner: SavedGroups, name: str, saved_state: GroupState) -> None:
        self._owner = owner
        self.name = name
        self.revision = saved_state.revision
        self.has_epochs = saved_state.has_epochs
        self.saved_generation = saved_state.generation
        self._closed = False
        self._save_lock = asyncio.Lock()
        self._loaded_at = time.monotonic()

    @property
    def is_stale(self) -> bool:
        """Whether this broker has been cut off from the cluster since it loaded the group.

        Another broker may then have coordinated the group, and received the heartbeats that this one has missed.
        """
        cluster = cluster_of(self._owner.state.store)
        return cluster is not None and cluster.was_absent_since(self._loaded_at)

    def _save_membership(self, generation: int | None, membership: Membership) -> tuple[str, int] | None:
        """Call `GroupCatalog.save` if this broker is still the coordinator. It blocks."""
        if self._closed or not self._owner.state.nodes().coordinates(self.name) or self.is_stale:
            return None
        lifetime_s = _lifetime_s(member.session_s for member in membership.members)
        return self._owner.catalog.save(self.name, self.revision, generation, membership, lifetime_s)


def _lifetime_s(sessions_s: Iterable[float]) -> float:
    """Return how long the saved members stay valid if no coordinator renews them."""
    return max(sessions_s, default=0) + 2 * RENEW_S


class SavedClassicGroup(ClassicGroup, _PersistentGroup):
    """A classic or empty group.

    A new generation is saved first, as `saved_generation`. It becomes `generation` when the members' joins are answered.
    """

    kind = "classic"

    def __init__(self, owner: SavedGroups, name: str, saved_state: GroupState) -> None:
        ClassicGroup.__init__(self, self._start_generation, self._save_soon)
        _PersistentGroup.__init__(self, owner, name, saved_state)
        self._has_unsaved_changes = False
        self.loaded_kind = saved_state.kind
        self.owners: dict[tuple[str, int], str] = {}  # the member to which each partition was last handed over
        if (membership := saved_state.membership) is not None:
            self.protocol_type = membership.protocol_type
            self.protocol = membership.protocol
            self.leader = membership.leader
            members = [_load_member(member, membership.protocol_type) for member in membership.members]
            self.resume(saved_state.generation, members, stable=membership.state == STABLE)
            for member in membership.members:
                for topic, numbers in (member.handed_over or {}).items():
                    self.owners.update({(topic, number): member.id for number in numbers})

    @property
    def subscriptions(self) -> Subscriptions:
        return {member.id: member.join_request.topics for member in self.members.values()}

    @property
    def lifetime_s(self) -> float:
        return _lifetime_s(member.join_request.session_s for member in self.members.values())

    async def set_owners(self, new_owners: Mapping[tuple[str, int], str]) -> None:
        """Save who has received these partitions, so that the next coordinator knows too. Raises KafkaError."""
        self.owners = {partition: owner for partition, owner in self.owners.items() if owner in self.members}
        self.owners.update(new_owners)
        self._has_unsaved_changes = True
        await self.save()

    async def save(self) -> None:
        """Wait until the catalog has every change. Raises KafkaError."""
        async with self._save_lock:
            if self._has_unsaved_changes and self.revision:
                await self._write_state(new_generation=False)
            if self._closed:
                raise KafkaError(Code.NOT_COORDINATOR)
            if not self.members and not (self._has_unsaved_changes and self.revision):
                self._owner.forget(self)

    def close(self, code: Code) -> None:
        self._closed = True
        self._has_unsaved_changes = False
        super().close(code)
        self._owner.forget(self)

    def _save_soon(self) -> None:
        self._has_unsaved_changes = True
        self._owner.start_task(self.save())

    async def _start_generation(self) -> int:
        async with self._save_lock:
            return await self._write_state(new_generation=True)

    async def _write_state(self, *, new_generation: bool) -> int:
        """Save the membership and return the saved generation. Close the group if another broker has taken it over."""
        by_owner: dict[str, dict[str, list[int]]] = {}
        for (topic, number), owner in self.owners.items():
            by_owner.setdefault(owner, {}).setdefault(topic, []).append(number)
        members = [
            _to_saved_member(member)._replace(handed_over=by_owner.get(member.id)) for member in self.members.values()
        ]
        membership = Membership(self.state, self.protocol_type, self.protocol, self.leader, members)
        generation = None if new_generation else self.saved_generation
        self._has_unsaved_changes = False
        try:
            new_version = await self._owner.call(self._save_membership, generation, membership)
        except KafkaError:
            self._has_unsaved_changes = not self._closed
            raise
        if new_version is None:
            self.close(Code.NOT_COORDINATOR)
            raise KafkaError(Code.NOT_COORDINATOR)
        self.revision, self.saved_generation = new_version
        return self.saved_generation


class SavedConsumerGroup(_PersistentGroup):
    """A group with `group.protocol=consumer`. A change is saved, as a new generation, before `value` shows it."""

    kind = "consumer"

    def __init__(self, owner: SavedGroups, name: str, saved_state: GroupState) -> None:
        super().__init__(owner, name, saved_state)
        self.value = from_state(saved_state, time.monotonic())
        self.topics = self.value.subscribed_topics
        self.state = self.value.state
        self.withheld_since: dict[tuple[str, int], float] = {}  # see `handover.withhold_partitions`
        self._timer: asyncio.TimerHandle | None = None
        self._set_timer()

    @property
    def members(self) -> Collection[str]:
        return self.value.members

    @property
    def subscriptions(self) -> Subscriptions:
        return {member.id: member.profile.topics for member in self.value.members.values()}

    @property
    def lifetime_s(self) -> float:
        return _lifetime_s(member.profile.session_s for member in self.value.members.values())

    async def change(self, transition: Callable[[ConsumerGroup], ConsumerGroup]) -> ConsumerGroup:
        """Run a transition in a thread, and save the result if the group's epoch has risen. Raises KafkaError."""
        async with self._save_lock:
            self._check_open()
            try:
                new_state = await self._owner.call(transition, self.value)
                if new_state.epoch != self.value.epoch:
                    await self._write_state(new_state)
                self.value = new_state
                self._set_timer()
            finally:
                if not self.members:
                    self.close(Code.NOT_COORDINATOR)
        return new_state

    async def commit[Result](
        self, check: Callable[[ConsumerGroup], None], write: Callable[[int], Result | None]
    ) -> Result:
        """Validate a commit with `check`, and then `write` it with the current generation.

        `write` returns None if the generation has changed in between. The second attempt holds the lock on changes,
        so it fails only if another broker has taken the group over.
        """
        for guard in (contextlib.nullcontext(), self._save_lock):
            async with guard:
                self._check_open()
                check(self.value)
                if (commit_result := await self._owner.call(write, self.saved_generation)) is not None:
                    return commit_result
        self.close(Code.NOT_COORDINATOR)
        raise KafkaError(Code.NOT_COORDINATOR)

    def close(self, code: Code) -> None:
        self._closed = True
        self._set_timer()
        self._owner.forget(self)

    def _check_open(self) -> None:
        if self._closed:
            raise KafkaError(Code.NOT_COORDINATOR)

    async def _write_state(self, group: ConsumerGroup) -> None:
        try:
            new_version = await self._owner.call(lambda: self._save_membership(None, to_membership(group)))
            if new_version is None:
                raise KafkaError(Code.NOT_COORDINATOR)
        except KafkaError as error:  # the next request loads whatever the catalog has
            self.close(error.code)
            raise
        self.revision, self.saved_generation = new_version
        self.topics, self.state = group.subscribed_topics, group.state

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self.members and not self._closed:
            delay_s = min(member.deadline for member in self.value.members.values()) - time.monotonic()
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._expire_members)

    def _expire_members(self) -> None:
        now = time.monotonic()  # heartbeats that have arrived by now are applied first
        self._owner.start_task(self.change(lambda value: value.expire(now)))


type AnyGroup = SavedClassicGroup | SavedConsumerGroup


class SavedGroups:
    """Keeps the groups that have members in memory. Used from the event loop."""

    def __init__(self, state: ServerState) -> None:
        self.state = state
        self._turns = CatalogTurns()
        self.catalog = internals(state.store).groups
        self.active_groups: dict[str, AnyGroup] = {}
        self._tasks: set[asyncio.Task[object]] = set()
        self._is_renewing = False

    def get(self, name: str, saved_state: GroupState) -> AnyGroup:
        """Return the group from memory, or else create it from its saved state."""
        is_classic = saved_state.membership is None or saved_state.membership.kind == SavedClassicGroup.kind
        group = self.active_groups.get(name) or (SavedClassicGroup if is_classic else SavedConsumerGroup)(
            self, name, saved_state
        )
        if group.members:
            self.activate(group)
        return group

    def convert(self, empty_group: SavedClassicGroup) -> SavedConsumerGroup:
        """Change the protocol of a group without members. Raises KafkaError."""
        if empty_group.name in self.active_groups:  # the departure of its last member is still being saved
            raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE)
        saved_state = GroupState(empty_group.revision, empty_group.saved_generation, has_epochs=empty_group.has_epochs)
        self.activate(group := SavedConsumerGroup(self, empty_group.name, saved_state))
        return group

    def activate(self, group: AnyGroup) -> None:
        self.active_groups[group.name] = group
        if not self._is_renewing:
            self._is_renewing = True
            self.start_task(self._renew_while_active())

    def forget(self, group: AnyGroup) -> None:
        if self.active_groups.get(group.name) is group:
            del self.active_groups[group.name]

    def start_task(self, work: Coroutine[Any, Any, object]) -> None:
        """Run in the background. The next renewal repeats a save that fails."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        with contextlib.suppress(KafkaError, asyncio.CancelledError):
            task.result()

    async def _renew_while_active(self) -> None:
        try:
            while self.active_groups:
                await asyncio.sleep(RENEW_S)
                with contextlib.suppress(KafkaError):
                    await self._renew_groups()
        except asyncio.CancelledError:
            # The server is stopping. Cancel the members' timers, because an expiry could no longer be saved.
            for group in list(self.active_groups.values()):
                group.close(Code.NOT_COORDINATOR)
            raise
        finally:
            self._is_renewing = False

    async def _renew_groups(self) -> None:
        nodes = await self.call(self.state.nodes)
        for group in list(self.active_groups.values()):
            if not nodes.coordinates(group.name):
                group.close(Code.NOT_COORDINATOR)
            elif isinstance(group, SavedClassicGroup):
                self.start_task(group.save())
        if renewals := [(group.name, group.revision, group.lifetime_s) for group in self.active_groups.values()]:
            await self.call(self.catalog.renew, renewals)

    async def call[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Run in a thread. After a failure of the store, clients look for the coordinator again and retry."""
        try:
            async with self._turns.take() if self.state.is_local else contextlib.nullcontext():
                return await asyncio.to_thread(function, *arguments)
        except Unauthorized:
            raise
        except JjqError as error:
            self.state.refusals.warn(("group", error.code), f"a request of a consumer group failed: {error}")
            is_final = isinstance(error, StoreReadOnly) and self.state.store.read_only
            raise KafkaError(Code.GROUP_AUTHORIZATION_FAILED if is_final else Code.COORDINATOR_NOT_AVAILABLE) from error


def _to_saved_member(member: ClassicMember) -> SavedMember:
    join_request = member.join_request
    return SavedMember(
        member.id,
        join_request.instance_id,
        join_request.client_id,
        join_request.host,
        join_request.session_s,
        join_request.rebalance_s,
        sorted(join_request.topics),
        assigned_partitions(member.assignment) if join_request.protocol_type == "consumer" else {},
        {name: base64.b64encode(metadata).decode() for name, metadata in join_request.protocols.items()},
        base64.b64encode(member.assignment).decode(),
    )


def _load_member(saved_member: SavedMember, protocol_type: str) -> ClassicMember:
    join_request = JoinRequest(
        saved_member.instance_id,
        saved_member.client_id,
        saved_member.host,
        saved_member.session_s,
        saved_member.rebalance_s,
        protocol_type,
        {name: base64.b64decode(metadata) for name, metadata in (saved_member.protocols or {}).items()},
        frozenset(saved_member.topics),
    )
    return ClassicMember(saved_member.id, join_request, base64.b64decode(saved_member.assignment))
