"""The groups that one broker coordinates, and their copies in the catalog.

A group moves when a broker starts or stops. Its next coordinator loads the members, so they continue without a
rebalance, and a later rebalance waits until each of them has given up its partitions.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from jjq.errors import JjqError, StoreReadOnly, Unauthorized
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.groups.assignors import Subscriptions
from jjq.server.kafka.groups.consumer_group import ConsumerGroup
from jjq.server.kafka.groups.consumer_membership import from_state, to_membership
from jjq.server.kafka.groups.group import STABLE, Application, Group, Member
from jjq.server.kafka.messages import assigned_partitions
from jjq.server.kafka.state import State
from jjq.server.operations.internals import GroupState, Membership, SavedMember, cluster_of, internals

Result = TypeVar("Result")

RENEW_S = 10.0


class _Saved:
    """Saves a group in the catalog. If another coordinator has saved it meanwhile, this broker closes the group."""

    def __init__(self, owner: SavedGroups, name: str, saved: GroupState) -> None:
        self._owner = owner
        self.name = name
        self.revision = saved.revision
        self.has_epochs = saved.has_epochs
        self.saved_generation = saved.generation
        self._closed = False
        self._saving = asyncio.Lock()
        self._loaded_at = time.monotonic()

    @property
    def is_stale(self) -> bool:
        """Whether this broker has been cut off from the cluster since it loaded the group.

        Another broker may then have coordinated the group, and received the heartbeats that this one has missed.
        """
        cluster = cluster_of(self._owner.state.store)
        return cluster is not None and cluster.was_absent_since(self._loaded_at)

    def _store(self, generation: int | None, membership: Membership) -> tuple[str, int] | None:
        """Call `GroupCatalog.save` if this broker is still the coordinator. It blocks."""
        if self._closed or not self._owner.state.nodes().coordinates(self.name) or self.is_stale:
            return None
        lifetime_s = _lifetime_s(member.session_s for member in membership.members)
        return self._owner.catalog.save(self.name, self.revision, generation, membership, lifetime_s)


def _lifetime_s(sessions_s: Iterable[float]) -> float:
    """Return how long the saved members stay valid if no coordinator renews them."""
    return max(sessions_s, default=0) + 2 * RENEW_S


class SavedGroup(Group, _Saved):
    """A classic or empty group.

    A new generation is saved first, as `saved_generation`. It becomes `generation` when the members' joins are answered.
    """

    kind = "classic"

    def __init__(self, owner: SavedGroups, name: str, saved: GroupState) -> None:
        Group.__init__(self, self._start_generation, self._save_soon)
        _Saved.__init__(self, owner, name, saved)
        self._unsaved = False
        self.loaded_kind = saved.kind
        self.owners: dict[tuple[str, int], str] = {}  # the member to which each partition was last handed over
        if (found := saved.membership) is not None:
            self.protocol_type = found.protocol_type
            self.protocol = found.protocol
            self.leader = found.leader
            members = [_loaded(each, found.protocol_type) for each in found.members]
            self.resume(saved.generation, members, stable=found.state == STABLE)
            for member in found.members:
                for topic, numbers in (member.handed_over or {}).items():
                    self.owners.update({(topic, number): member.id for number in numbers})

    @property
    def subscriptions(self) -> Subscriptions:
        return {member.id: member.application.topics for member in self.members.values()}

    @property
    def lifetime_s(self) -> float:
        return _lifetime_s(member.application.session_s for member in self.members.values())

    async def set_owners(self, gained: Mapping[tuple[str, int], str]) -> None:
        """Save who has received these partitions, so that the next coordinator knows too. Raises KafkaError."""
        self.owners = {partition: owner for partition, owner in self.owners.items() if owner in self.members}
        self.owners.update(gained)
        self._unsaved = True
        await self.save()

    async def save(self) -> None:
        """Wait until the catalog has every change. Raises KafkaError."""
        async with self._saving:
            if self._unsaved and self.revision:
                await self._write(new_generation=False)
            if self._closed:
                raise KafkaError(Code.NOT_COORDINATOR)
            if not self.members and not (self._unsaved and self.revision):
                self._owner.forget(self)

    def close(self, code: Code) -> None:
        self._closed = True
        self._unsaved = False
        super().close(code)
        self._owner.forget(self)

    def _save_soon(self) -> None:
        self._unsaved = True
        self._owner.start(self.save())

    async def _start_generation(self) -> int:
        async with self._saving:
            return await self._write(new_generation=True)

    async def _write(self, *, new_generation: bool) -> int:
        owned: dict[str, dict[str, list[int]]] = {}
        for (topic, number), owner in self.owners.items():
            owned.setdefault(owner, {}).setdefault(topic, []).append(number)
        members = [_saved(member)._replace(handed_over=owned.get(member.id)) for member in self.members.values()]
        membership = Membership(self.state, self.protocol_type, self.protocol, self.leader, members)
        generation = None if new_generation else self.saved_generation
        self._unsaved = False
        try:
            written = await self._owner.call(self._store, generation, membership)
        except KafkaError:
            self._unsaved = not self._closed
            raise
        if written is None:
            self.close(Code.NOT_COORDINATOR)
            raise KafkaError(Code.NOT_COORDINATOR)
        self.revision, self.saved_generation = written
        return self.saved_generation


class SavedConsumerGroup(_Saved):
    """A group with `group.protocol=consumer`. A change is saved, as a new generation, before `value` shows it."""

    kind = "consumer"

    def __init__(self, owner: SavedGroups, name: str, saved: GroupState) -> None:
        super().__init__(owner, name, saved)
        self.value = from_state(saved, time.monotonic())
        self.topics = self.value.subscribed
        self.state = self.value.state
        self.withheld_since: dict[tuple[str, int], float] = {}  # see `handover.withheld`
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
        async with self._saving:
            self._check_open()
            try:
                value = await self._owner.call(transition, self.value)
                if value.epoch != self.value.epoch:
                    await self._write(value)
                self.value = value
                self._set_timer()
            finally:
                if not self.members:
                    self.close(Code.NOT_COORDINATOR)
        return value

    async def commit(self, check: Callable[[ConsumerGroup], None], write: Callable[[int], Result | None]) -> Result:
        """Validate a commit with `check`, and then `write` it with the current generation.

        `write` returns None if the generation has changed in between. The second attempt holds the lock on changes,
        so it fails only if another broker has taken the group over.
        """
        for guard in (contextlib.nullcontext(), self._saving):
            async with guard:
                self._check_open()
                check(self.value)
                if (written := await self._owner.call(write, self.saved_generation)) is not None:
                    return written
        self.close(Code.NOT_COORDINATOR)
        raise KafkaError(Code.NOT_COORDINATOR)

    def close(self, code: Code) -> None:
        self._closed = True
        self._set_timer()
        self._owner.forget(self)

    def _check_open(self) -> None:
        if self._closed:
            raise KafkaError(Code.NOT_COORDINATOR)

    async def _write(self, value: ConsumerGroup) -> None:
        try:
            if (written := await self._owner.call(lambda: self._store(None, to_membership(value)))) is None:
                raise KafkaError(Code.NOT_COORDINATOR)
        except KafkaError as error:  # the next request loads whatever the catalog has
            self.close(error.code)
            raise
        self.revision, self.saved_generation = written
        self.topics, self.state = value.subscribed, value.state

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self.members and not self._closed:
            delay_s = min(member.deadline for member in self.value.members.values()) - time.monotonic()
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._expire)

    def _expire(self) -> None:
        now = time.monotonic()  # heartbeats that have arrived by now are applied first
        self._owner.start(self.change(lambda value: value.expire(now)))


AnyGroup = SavedGroup | SavedConsumerGroup


class SavedGroups:
    """Keeps the groups that have members in memory. Used from the event loop."""

    def __init__(self, state: State) -> None:
        self.state = state
        self.catalog = internals(state.store).groups
        self.active: dict[str, AnyGroup] = {}
        self._tasks: set[asyncio.Task[object]] = set()
        self._renewing = False

    def get(self, name: str, saved: GroupState) -> AnyGroup:
        """Return the group from memory, or else create it from its saved state."""
        is_classic = saved.membership is None or saved.membership.kind == SavedGroup.kind
        group = self.active.get(name) or (SavedGroup if is_classic else SavedConsumerGroup)(self, name, saved)
        if group.members:
            self.keep(group)
        return group

    def convert(self, empty: SavedGroup) -> SavedConsumerGroup:
        """Change the protocol of a group without members. Raises KafkaError."""
        if empty.name in self.active:  # the departure of its last member is still being saved
            raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE)
        saved = GroupState(empty.revision, empty.saved_generation, has_epochs=empty.has_epochs)
        self.keep(group := SavedConsumerGroup(self, empty.name, saved))
        return group

    def keep(self, group: AnyGroup) -> None:
        self.active[group.name] = group
        if not self._renewing:
            self._renewing = True
            self.start(self._renew_while_active())

    def forget(self, group: AnyGroup) -> None:
        if self.active.get(group.name) is group:
            del self.active[group.name]

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Run in the background. The next renewal repeats a save that fails."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        with contextlib.suppress(KafkaError, asyncio.CancelledError):
            task.result()

    async def _renew_while_active(self) -> None:
        try:
            while self.active:
                await asyncio.sleep(RENEW_S)
                with contextlib.suppress(KafkaError):
                    await self._renew()
        except asyncio.CancelledError:
            # The server is stopping. Cancel the members' timers, because an expiry could no longer be saved.
            for group in list(self.active.values()):
                group.close(Code.NOT_COORDINATOR)
            raise
        finally:
            self._renewing = False

    async def _renew(self) -> None:
        nodes = await self.call(self.state.nodes)
        for group in list(self.active.values()):
            if not nodes.coordinates(group.name):
                group.close(Code.NOT_COORDINATOR)
            elif isinstance(group, SavedGroup):
                self.start(group.save())
        if renewals := [(each.name, each.revision, each.lifetime_s) for each in self.active.values()]:
            await self.call(self.catalog.renew, renewals)

    async def call(self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Run in a thread. After a failure of the store, clients look for the coordinator again and retry."""
        try:
            return await asyncio.to_thread(function, *arguments)
        except Unauthorized:
            raise
        except JjqError as error:
            self.state.refusals.warn(("group", error.code), f"a request of a consumer group failed: {error}")
            refused = isinstance(error, StoreReadOnly) and self.state.store.read_only
            raise KafkaError(Code.GROUP_AUTHORIZATION_FAILED if refused else Code.COORDINATOR_NOT_AVAILABLE) from error


def _saved(member: Member) -> SavedMember:
    sent = member.application
    return SavedMember(
        member.id,
        sent.instance_id,
        sent.client_id,
        sent.host,
        sent.session_s,
        sent.rebalance_s,
        sorted(sent.topics),
        assigned_partitions(member.assignment) if sent.protocol_type == "consumer" else {},
        {name: base64.b64encode(metadata).decode() for name, metadata in sent.protocols.items()},
        base64.b64encode(member.assignment).decode(),
    )


def _loaded(saved: SavedMember, protocol_type: str) -> Member:
    application = Application(
        saved.instance_id,
        saved.client_id,
        saved.host,
        saved.session_s,
        saved.rebalance_s,
        protocol_type,
        {name: base64.b64decode(metadata) for name, metadata in (saved.protocols or {}).items()},
        frozenset(saved.topics),
    )
    return Member(saved.id, application, base64.b64decode(saved.assignment))
