"""The groups that one broker coordinates, and their copies in the catalog.

A group moves when a broker starts or stops. Its next coordinator loads the members, so they continue without a
rebalance, and a later rebalance waits until each of them has given up its partitions.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from jjq.errors import JjqError, StoreReadOnly, Unauthorized
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.group import STABLE, Application, Group, Member
from jjq.server.kafka.messages import assigned_partitions
from jjq.server.kafka.state import State
from jjq.server.operations.internals import GroupState, Membership, SavedMember, cluster_of, internals

Result = TypeVar("Result")

RENEW_S = 10.0


class SavedGroup(Group):
    """A group that saves its changes. Saving fails, and closes it, if another coordinator has changed it."""

    def __init__(self, owner: SavedGroups, name: str, saved: GroupState) -> None:
        super().__init__(self._start_generation, self._save_soon)
        self._owner, self.name = owner, name
        self.revision, self.has_epochs = saved.revision, saved.has_epochs
        self._saved_generation = saved.generation  # ahead of `generation` until all members have been told
        self._unsaved = self._closed = False
        self._saving = asyncio.Lock()
        self._loaded_at = time.monotonic()
        if (found := saved.membership) is not None:
            self.protocol_type, self.protocol, self.leader = found.protocol_type, found.protocol, found.leader
            members = [_loaded(each, found.protocol_type) for each in found.members]
            self.resume(saved.generation, members, stable=found.state == STABLE)

    @property
    def lifetime_s(self) -> float:
        """How long the saved members count without a renewal."""
        return max((each.application.session_s for each in self.members.values()), default=0) + 2 * RENEW_S

    @property
    def is_stale(self) -> bool:
        """Whether another broker may have coordinated it meanwhile. Members that seem silent may have moved there."""
        cluster = cluster_of(self._owner.state.store)
        return cluster is not None and cluster.was_absent_since(self._loaded_at)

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
        self._closed, self._unsaved = True, False
        super().close(code)
        self._owner.forget(self)

    def _save_soon(self) -> None:
        self._unsaved = True
        self._owner.start(self.save())

    async def _start_generation(self) -> int:
        async with self._saving:
            return await self._write(new_generation=True)

    async def _write(self, *, new_generation: bool) -> int:
        members = [_saved(each) for each in self.members.values()]
        membership = Membership(self.state, self.protocol_type, self.protocol, self.leader, members)
        generation, lifetime_s = None if new_generation else self._saved_generation, self.lifetime_s

        def write() -> tuple[str, int] | None:
            if self._closed or not self._owner.state.nodes().coordinates(self.name) or self.is_stale:
                return None
            return self._owner.catalog.save(self.name, self.revision, generation, membership, lifetime_s)

        self._unsaved = False
        try:
            written = await self._owner.call(write)
        except KafkaError:
            self._unsaved = not self._closed
            raise
        if written is None:
            self.close(Code.NOT_COORDINATOR)
            raise KafkaError(Code.NOT_COORDINATOR)
        self.revision, self._saved_generation = written
        return self._saved_generation


class SavedGroups:
    """Keeps the groups that have members in memory. Used from the event loop."""

    def __init__(self, state: State) -> None:
        self.state, self.catalog = state, internals(state.store).groups
        self.active: dict[str, SavedGroup] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._renewing = False

    def get(self, name: str, saved: GroupState) -> SavedGroup:
        """The active group, or else one with the saved members, if there are any."""
        group = self.active.get(name) or SavedGroup(self, name, saved)
        if group.members:
            self.keep(group)
        return group

    def keep(self, group: SavedGroup) -> None:
        self.active[group.name] = group
        if not self._renewing:
            self._renewing = True
            self.start(self._renew_while_active())

    def forget(self, group: SavedGroup) -> None:
        if self.active.get(group.name) is group:
            del self.active[group.name]

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run in the background. The next renewal repeats a save that fails."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        with contextlib.suppress(KafkaError, asyncio.CancelledError):
            task.result()

    async def _renew_while_active(self) -> None:
        try:
            while self.active:
                await asyncio.sleep(RENEW_S)
                with contextlib.suppress(KafkaError):
                    await self._renew()
        finally:
            self._renewing = False

    async def _renew(self) -> None:
        nodes = await self.call(self.state.nodes)
        for group in list(self.active.values()):
            if nodes.coordinates(group.name):
                self.start(group.save())
            else:
                group.close(Code.NOT_COORDINATOR)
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
        {name: base64.b64decode(metadata) for name, metadata in saved.protocols.items()},
        frozenset(saved.topics),
    )
    return Member(saved.id, application, base64.b64decode(saved.assignment))
