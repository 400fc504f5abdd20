"""The generations, members and committed offsets of Kafka's consumer groups."""

import json
import uuid
from collections.abc import Sequence
from typing import Any, NamedTuple

from jjq.base.checks import counted, short_repr
from jjq.catalog.continuations import numbered_by
from jjq.catalog.released_names import release
from jjq.catalog.retention import awaited_groups
from jjq.catalog.rows import Driver, Statements, check_current, topic_row, transaction
from jjq.errors import GroupBusy, GroupNotFound, InvalidArgument
from jjq.model import GroupOffset


class SavedMember(NamedTuple):
    """A group member as the catalog stores it.

    `protocols` and `assignment` are the client's bytes in Base64; `topics` and `partitions` are read from them.

    A member with `group.protocol=consumer` has its epochs and assignments in `progress` instead.
    """

    id: str
    instance_id: str | None
    client_id: str
    host: str
    session_s: float
    rebalance_s: float
    topics: list[str]
    partitions: dict[str, list[int]]
    protocols: dict[str, str] | None
    assignment: str
    progress: dict[str, Any] | None = None
    handed_over: dict[str, list[int]] | None = None  # the partitions that a classic member was the last to receive


class Membership(NamedTuple):
    state: str  # Kafka's name for it
    protocol_type: str
    protocol: str
    leader: str
    members: list[SavedMember]
    assigned_topics: dict[str, tuple[str, int]] | None = None  # IDs and partition counts, if the broker assigns them

    @property
    def kind(self) -> str:
        """The members' `group.protocol`."""
        return "classic" if self.assigned_topics is None else "consumer"


class GroupState(NamedTuple):
    """A group as the catalog stores it.

    `membership` is None if the group has no members, or no coordinator has renewed them.
    """

    revision: str = ""
    generation: int = 0
    used_at: int | None = None
    has_epochs: bool = False
    membership: Membership | None = None
    kind: str = "classic"  # of the latest members, even if they have left

    @property
    def members(self) -> list[SavedMember]:
        return [] if self.membership is None else self.membership.members

    @property
    def topics(self) -> set[str]:
        """The topics that the members subscribe to."""
        return {*member.topics for member in self.members}


class GroupCatalog:
    """Available as `Catalog.groups`. Each method is one transaction, and changes are durable."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def state(self, name: str) -> GroupState:
        return _parse_state(self._driver.row("group_state", name=name, now=self._driver.now_us()))

    def states(self) -> dict[str, GroupState]:
        return {row[0]: _parse_state(row[1:]) for row in self._driver.rows("group_states", now=self._driver.now_us())}

    @transaction
    def save(
        self, name: str, revision: str, generation: int | None, membership: Membership, lifetime_s: float
    ) -> tuple[str, int] | None:
        """Saves a group's members, and returns the group's new revision and its generation.

        Returns None, without changes, if `revision` is not the stored revision. If `generation` is None, a new
        generation starts, and the group is created if needed. Earlier generations can then no longer commit.
        """
        now = self._driver.now_us()
        new_revision = uuid.uuid4().hex
        with self._scoped_driver(name).write(durable=True) as tx:
            stored_revision = (tx.row("group_state", name=name, now=now) or [""])[0]
            if stored_revision != revision:
                return None
            if generation is None:
                tx.run("next_group_generation", name=name, protocol_type=membership.protocol_type)
                generation = int(tx.rows("group", name=name)[0][0])
            text = json.dumps(membership._asdict() | {"members": [member._asdict() for member in membership.members]})
            values = _renewal_values(name, new_revision, lifetime_s, now) | {"membership": text}
            tx.run("set_group_membership", generation=generation, **values)
        return new_revision, generation

    @transaction
    def renew(self, groups: Sequence[tuple[str, str, float]]) -> None:
        """Keeps saved members valid. `groups` has names, revisions and lifetimes in seconds."""
        now = self._driver.now_us()
        with self._driver.scoped("groups").write(durable=False) as tx:
            tx.run_many("renew_group", [_renewal_values(*group, now) for group in groups])

    @transaction
    def commit(
        self, name: str, generation: int | None, offsets: Sequence[GroupOffset], has_epochs: bool = False
    ) -> bool:
        """Commits a group's offsets.

        Returns False, without changes, unless `generation` is current or None. Ignores deleted topics.
        """
        now = self._driver.now_us()
        by_partition = {(offset.topic_id, offset.partition): offset for offset in offsets}
        with self._scoped_driver(name).write(durable=True) as tx:
            # Kafka's tools reset a group with a commit that has no generation.
            pending_row = tx.row("group_has_held_offsets", name=name) if generation is None else None
            if pending_row is None and not begin_commit(tx, name, generation):
                return False
            if pending_row and pending_row[0]:
                _override_pending_offsets(tx, name, [(offset.topic, offset.partition) for offset in offsets])
            tx.run_many("set_group_offset", [{"name": name, **offset._asdict()} for offset in by_partition.values()])
            tx.run("note_group_commit", name=name, now=now, has_epochs=int(has_epochs))
        return True

    def offsets(self, name: str) -> list[GroupOffset]:
        return [GroupOffset(*row) for row in self._driver.rows("offsets_of_group", name=name)]

    def all_offsets(self) -> dict[str, list[GroupOffset]]:
        """Returns the committed offsets by group, sorted by topic and partition."""
        offsets_by_group: dict[str, list[GroupOffset]] = {}
        for name, *row in self._driver.rows("offsets_of_groups"):
            offsets_by_group.setdefault(name, []).append(GroupOffset(*row))
        return offsets_by_group

    def protocol_type(self, name: str) -> str | None:
        """Returns a group's protocol type: None if it does not exist, and empty if nobody has ever joined it."""
        row = self._driver.row("group", name=name)
        return None if row is None else str(row[1])

    def topic_sizes(self) -> list[tuple[str, str, int, int]]:
        """The name, `numbered_by`, creation time and partition count of each visible topic."""
        rows = self._driver.rows("group_topic_sizes")
        return [(name, numbered_by(key, config), created, size) for name, key, created, size, config in rows]

    def protocol_types(self) -> dict[str, str]:
        return dict(self._driver.rows("groups"))

    @transaction
    def drop_offsets(self, name: str, partitions: Sequence[tuple[str, int]]) -> None:
        """Deletes a group's offsets in some partitions. `partitions` has topic names and numbers."""
        with self._scoped_driver(name).write(durable=True) as tx:
            _override_pending_offsets(tx, name, partitions)
            release(tx, "group", name, only_in={topic for topic, _ in partitions})
            tx.run_many("drop_group_offset", [{"name": name, "topic": t, "partition": p} for t, p in partitions])

    @transaction
    def reset(self, name: str, offsets: Sequence[GroupOffset], *, create: bool) -> None:
        """Sets the offsets of a group that has no members. Raises GroupNotFound or GroupBusy."""
        now = self._driver.now_us()
        with self._scoped_driver(name).write(durable=True) as tx:
            check_unused(name, _parse_state(tx.row("group_state", name=name, now=now)))
            if not create and tx.row("group", name=name) is None:
                raise group_not_found(name)
            for topic_id, topic in {(offset.topic_id, offset.topic) for offset in offsets}:
                check_current(tx, topic_id, topic)
            tx.run("add_group", name=name)
            _override_pending_offsets(tx, name, [(offset.topic, offset.partition) for offset in offsets])
            tx.run_many("set_group_offset", [{"name": name, **offset._asdict()} for offset in offsets])
            tx.run("note_group_commit", name=name, now=now, has_epochs=0)

    @transaction
    def drop_topic(self, name: str, topic: str, topic_id: str) -> None:
        """Deletes a group's offsets in one topic. Raises GroupNotFound, GroupBusy or InvalidArgument."""
        now = self._driver.now_us()
        with self._scoped_driver(name).write(durable=True) as tx:
            if tx.row("group", name=name) is None:
                raise group_not_found(name)
            if topic in (state := _parse_state(tx.row("group_state", name=name, now=now))).topics:
                check_unused(name, state)
            pending_count = tx.run("override_held_offsets", name=name, topic=topic, partition=-1)
            release(tx, "group", name, only_in={topic})
            if not tx.run("drop_group_offsets_in_topic", name=name, topic_id=topic_id) and not pending_count:
                raise InvalidArgument(f"group {short_repr(name)} has no offsets in topic {topic!r}")

    @transaction
    def drop(self, name: str, unused_since: int | None = None) -> bool:
        """Deletes a group.

        Returns False if the group is missing, or was used after `unused_since`. Raises GroupBusy.
        """
        now = self._driver.now_us()
        with self._scoped_driver(name).write(durable=True) as tx:
            state = _parse_state(tx.row("group_state", name=name, now=now))
            if unused_since is not None and (state.members or (state.used_at or now) >= unused_since):
                return False
            check_unused(name, state)
            tx.run("override_held_offsets", name=name, topic="", partition=-1)
            release(tx, "group", name)
            tx.run("drop_offsets_of_group", name=name)
            tx.run("drop_group_state", name=name)
            return bool(tx.run("drop_group", name=name))

    def expire(self, age_us: int) -> list[str]:
        """Deletes the groups that were unused for this long, unless retention waits for them, and returns their names.

        Each deletion is a transaction of its own.
        """
        now = self._driver.now_us()
        if not (unused_groups := self._driver.rows("unused_groups", before=now - age_us)):
            return []
        if any(used_at is None for _, used_at in unused_groups):
            self._driver.run("date_groups", durable=False, now=now)
        topics = map(topic_row, self._driver.rows("topics"))
        waits = {topic.id: topic.settings.retention_waits for topic in topics}
        awaited_names = {row.name for row in awaited_groups(self._driver, waits)}
        return [name for name, _ in unused_groups if name not in awaited_names and self.drop(name, now - age_us)]

    def _scoped_driver(self, name: str) -> Driver:
        return self._driver.scoped(f"group {name}")


def group_not_found(name: str) -> GroupNotFound:
    return GroupNotFound(f"there is no Kafka consumer group {short_repr(name)}")


def check_unused(name: str, state: GroupState) -> None:
    if state.members:
        raise GroupBusy(
            f"group {short_repr(name)} has {counted(len(state.members), 'member')}; stop its consumers first, and wait "
            "for the session of any static or crashed member to time out"
        )


def _parse_state(row: Sequence[Any] | None) -> GroupState:
    if row is None:
        return GroupState()
    revision, generation, used_at, has_epochs, text, is_renewed = row
    state = GroupState(revision, generation, used_at, bool(has_epochs))
    if not text:
        return state
    document = json.loads(text)
    document["members"] = [SavedMember(*map(member.get, SavedMember._fields)) for member in document["members"]]
    membership = Membership(*map(document.get, Membership._fields))
    return state._replace(membership=membership if is_renewed and membership.members else None, kind=membership.kind)


def _renewal_values(name: str, revision: str, lifetime_s: float, now: int) -> dict[str, Any]:
    return {"name": name, "revision": revision, "until": now + int(lifetime_s * 1e6), "now": now}


def _override_pending_offsets(tx: Statements, name: str, partitions: Sequence[tuple[str, int]]) -> None:
    """Overrides the offsets that open transactions would commit for these partitions.

    As in Kafka, a transaction that commits afterwards does not undo a reset or a deletion.
    """
    tx.run_many("override_held_offsets", [{"name": name, "topic": t, "partition": p} for t, p in partitions])


def begin_commit(tx: Statements, name: str, generation: int | None) -> bool:
    """Returns whether this generation may commit offsets. Without a generation, it creates a missing group."""
    if generation is None:
        tx.run("add_group", name=name)
        return True
    row = tx.row("group", name=name)
    return row is not None and row[0] == generation
