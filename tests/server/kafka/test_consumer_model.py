"""The assignors, and a simulation of `group.protocol=consumer` with slow members, lost replies and late heartbeats."""

import itertools
import json
import random
from dataclasses import dataclass, field

import pytest

from jjq.catalog.groups import GroupState, Membership, SavedMember
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.groups.assignors import ListedTopic, assign_ranges, assign_uniformly
from jjq.server.kafka.groups.consumer_group import AWAY, JOIN, LEAVE, ConsumerGroup, Heartbeat, MemberProfile
from jjq.server.kafka.groups.consumer_membership import from_state, to_membership

NAMES = "abc"


def listed(**sizes):
    return {name: ListedTopic(name.encode(), size) for name, size in sizes.items()}


def keys(*shares):
    return sorted((name, number) for share in shares for name, _, number in share)


def every_partition(topics, subscriptions):
    return [(t, n) for t in sorted(topics.keys() & set().union(*subscriptions)) for n in range(topics[t].partitions)]


def test_ranges_divide_topics_of_one_size_alike():
    found = assign_ranges(listed(a=3, b=3), dict.fromkeys("xy", frozenset("ab")), {})
    assert (keys(found["x"]), keys(found["y"])) == ([("a", 0), ("a", 1), ("b", 0), ("b", 1)], [("a", 2), ("b", 2)])


def test_uniform_moves_only_the_share_of_the_member_that_joins_or_leaves():
    topics, before = listed(a=50, b=50, c=1), {}
    for count in [*range(1, 15), *range(13, 0, -1)]:
        after = assign_uniformly(topics, {str(n): frozenset(NAMES) for n in range(count)}, before)
        assert set(map(len, after.values())) <= {101 // count, 101 // count + 1}
        fewer, more = sorted((before, after), key=len)
        assert all(more[member] <= fewer[member] for member in fewer)
        before = after


def test_uniform_balances_members_with_different_subscriptions():
    chance, found = random.Random(0), {}
    for _ in range(200):
        topics = listed(**{name: chance.randint(1, 12) for name in NAMES})
        wanted = {member: frozenset(chance.sample("abcd", 2)) for member in chance.sample("uvwxyz", 4)}
        found = assign_uniformly(topics, wanted, found)
        assert keys(*found.values()) == every_partition(topics, wanted.values())
        assert assign_uniformly(topics, wanted, found) == found
        for member, other in itertools.permutations(wanted, 2):
            held = {partition.topic for partition in found[member]}
            assert held <= wanted[member]
            assert len(found[member]) <= len(found[other]) + 1 or not held & wanted[other]


@dataclass
class Consumer:
    """It reads `owned`, and takes its time to switch to the assignment that it was `told`."""

    id: str
    profile: MemberProfile
    epoch: int = JOIN
    owned: set = field(default_factory=set)
    told: set = field(default_factory=set)

    def apply(self):
        self.owned = {partition for partition in self.told if partition.topic in self.profile.topics}


class Simulation:
    def __init__(self, seed):
        self.chance, self.now, self.topics = random.Random(seed), 0, listed(a=4, b=3)
        self.group, self.saved, self.consumers, self.late = ConsumerGroup(), GroupState(), [], []

    def accept(self, group):
        if group.epoch != self.group.epoch:
            membership = Membership(*json.loads(json.dumps(to_membership(group))))
            members = [SavedMember(*member) for member in membership.members]
            self.saved = GroupState("", group.epoch, membership=membership._replace(members=members))
        self.group = group

    def deliver(self, beat):
        try:
            self.accept(self.group.heartbeat(beat, self.topics, self.now))
        except KafkaError as error:
            return error.code
        return None

    def beat(self, consumer, reliable=False):
        reports = reliable or self.chance.random() < 0.6
        owned = frozenset(partition[1:] for partition in consumer.owned) if reports else None
        self.late.append(beat := Heartbeat(consumer.id, consumer.epoch, consumer.profile, owned))
        if code := self.deliver(beat):
            assert (code, consumer.epoch) == (Code.UNRELEASED_INSTANCE_ID, JOIN)
            self.consumers.remove(consumer)
        elif reliable or self.chance.random() < 0.7:
            member = self.group.members[consumer.id]
            consumer.epoch, consumer.told = member.epoch, member.assigned_partitions

    def repeat(self, _):
        if self.late:
            self.deliver(self.chance.choice(self.late[-20:]))

    def start(self, _=None):
        instance, assignor = self.chance.choice([None, None, "x", "y"]), self.chance.choice([None, "range", "uniform"])
        profile = MemberProfile(instance, session_s=120, rebalance_s=80, assignor=assignor)
        self.consumers.append(Consumer(self.chance.randbytes(8).hex(), profile))
        self.subscribe(self.consumers[-1])

    def subscribe(self, consumer):
        names = frozenset(self.chance.sample(NAMES, self.chance.randint(1, 3)))
        consumer.profile = consumer.profile._replace(names=names, topics=names)
        consumer.told = {partition for partition in consumer.told if partition.topic in names}

    def stop(self, consumer):
        self.consumers.remove(consumer)
        if epoch := self.chance.choice([LEAVE, AWAY, None]):  # or it crashes
            self.deliver(Heartbeat(consumer.id, epoch, consumer.profile, None))

    def change_topic(self, _):
        name, new = self.chance.choice(NAMES), ListedTopic(self.chance.randbytes(16), 3)
        old = self.topics.pop(name, new)
        if changed := self.chance.choice([old._replace(partitions=old.partitions + 1), new, None]):
            self.topics[name] = changed

    def fail_over(self, _):
        loaded = from_state(self.saved, self.now)
        assert loaded == self.group
        self.group = loaded

    def tick(self, seconds):
        """A member that has timed out can no longer commit, so it is not an owner."""
        before, self.now = self.group.members, self.now + seconds
        self.accept(self.group.expire(self.now))
        for consumer in self.consumers:
            if consumer.id in before.keys() - self.group.members.keys():
                consumer.epoch, consumer.owned, consumer.told = JOIN, set(), set()

    def step(self):
        if not self.consumers:
            self.start()
        rare = [self.start, self.start, self.stop, self.subscribe, self.change_topic, self.fail_over]
        action = self.chance.choice(rare + [self.beat] * 40 + [self.repeat, Consumer.apply] * 15)
        action(self.chance.choice(self.consumers))
        self.tick(1)

    @property
    def owned(self):
        return keys(*(consumer.owned for consumer in self.consumers))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(815, 825), pytest.param(range(1000), marks=pytest.mark.exhaustive)], ids=str)
def test_no_partition_ever_has_two_owners_and_the_group_settles(seeds):
    for seed in seeds:
        run = Simulation(seed)
        for _ in range(400):
            run.step()
            assert run.owned == sorted(set(run.owned)), seed
            for consumer in filter(lambda consumer: consumer.owned, run.consumers):
                run.group.check_epoch(consumer.id, consumer.epoch)
                assert consumer.owned <= run.group.members[consumer.id].grant_epochs.keys(), seed
        for _ in range(15):
            epoch = run.group.epoch
            for consumer in list(run.consumers):
                run.beat(consumer, reliable=True)
                consumer.apply()
            run.tick(20)
        assert run.owned == every_partition(run.topics, [consumer.profile.topics for consumer in run.consumers]), seed
        assert (run.group.epoch, run.group.state) == (epoch, "Stable" if run.consumers else "Empty")
