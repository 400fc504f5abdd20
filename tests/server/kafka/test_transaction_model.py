"""Simulates the producers of one transactional ID, with lost replies, late requests, timeouts and restarts."""

import contextlib
import itertools
import random
from collections import Counter

import pytest

from jjq.catalog.transactions import Phase, TransactionRow
from jjq.format.sequences import ProducerSequence
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.transactions.transaction import (
    MAX_EPOCH,
    NO_PRODUCER,
    BufferedBatch,
    Transaction,
    TransactionBatch,
    UnconfirmedRequest,
)
from tests.support.kafka_transactions import RETRIED

TIMEOUT = 150
PARTITIONS = [("t", 0), ("t", 1)]


class Coordinator:
    """Stores the state as the catalog does. `commits` has the records and offsets of each commit."""

    def __init__(self):
        self.row, self.now, self.seen, self.ids = TransactionRow("job"), 0, {}, itertools.count()
        self.records, self.offset, self.commits = [], None, []

    def answer(self, connection, kind, sender, argument):
        value, reply = Transaction.from_row(self.row, self.now), None
        if value.is_fenced:
            self.cancel()
        else:
            self._save(value)
        try:
            if kind == "init":
                value = value.initialised(sender, TIMEOUT, next(self.ids))
                reply = value.producer, value.epoch
            elif kind == "add":
                value = value.begun(sender, argument, self.now)
                self.seen[connection] = value.serial
            elif kind == "produce":
                partition, sequence, record = argument
                value, (result,) = value.with_batches(
                    [TransactionBatch(partition, ProducerSequence(*sender, sequence), 1, 1)], 3
                )
                if not isinstance(result, BufferedBatch):
                    return result.code
                self.records += [(partition, record)] * result.is_new
                assert [held for key, held in self.records if key == partition][result.position] == record
            elif kind == "offset":
                value, self.offset = value.with_offsets(sender, "g", connection, self.seen.get(connection)), argument
            else:
                value = value.ended(sender, argument, self.seen.get(connection))
        except KafkaError as error:
            if isinstance(error, UnconfirmedRequest):
                self.seen[connection] = error.serial
            return error.code
        assert self.row.phase != Phase.COMMITTING or value.phase == Phase.COMMITTING
        self._save(value)
        return Code.CONCURRENT_TRANSACTIONS if kind == "end" and value.phase == Phase.COMMITTING else reply

    def _save(self, value):
        self.row = value.to_row(self.row)
        if not self.row.is_open:
            self.records, self.offset = [], None

    def complete_commit(self):
        if self.row.phase == Phase.COMMITTING:
            self.commits.append((tuple(self.records), self.offset))
            self.row = self.row._replace(phase=Phase.COMMITTED)

    def cancel(self):
        if self.row.phase == Phase.OPEN:
            self.row, self.records, self.offset = self.row._replace(phase=Phase.CANCELLED), [], None


class Simulation:
    def __init__(self, seed):
        self.chance, self.coordinator, self.numbers = random.Random(seed), Coordinator(), itertools.count()
        self.late, self.requested, self.acknowledged = [], set(), set()

    def call(self, connections, kind, sender, argument=None):
        """Repeat a request until it is answered, or give up on offsets. A lost connection is never used again."""
        route = kind if kind in ("produce", "offset") else "coordinator"
        while True:
            yield
            request = connections.setdefault(route, str(next(self.numbers))), kind, sender, argument
            if self.chance.random() < 0.15:
                self.late.append(request)
            else:
                reply = self.coordinator.answer(*request)
                if reply in RETRIED:
                    continue
                if self.chance.random() > 0.1:
                    if isinstance(reply, Code):
                        raise KafkaError(reply)
                    return reply
            del connections[route]
            if kind == "offset" and self.chance.random() < 0.5:
                return "abandoned"

    def transaction(self, connections, sender, sequences):
        records, offset, commits = [], None, self.chance.random() < 0.8
        for partition in self.chance.choices(PARTITIONS, k=self.chance.choice([1, 1, 1, 2, 2, 3, 4])):
            records.append((partition, record := next(self.numbers)))
            yield from self.call(connections, "add", sender, [partition])
            yield from self.call(connections, "produce", sender, (partition, sequences[partition], record))
            sequences[partition] += 1
        if self.chance.random() < 0.6:
            offset = next(self.numbers)
            commits &= (yield from self.call(connections, "offset", sender, offset)) != "abandoned"
        outcome = {(tuple(records), offset)} if commits else set()
        self.requested |= outcome
        yield from self.call(connections, "end", sender, commits)
        self.acknowledged |= outcome

    def producer(self):
        connections, sender = {}, NO_PRODUCER
        with contextlib.suppress(KafkaError):  # it was fenced
            while True:
                sender, sequences = (yield from self.call(connections, "init", sender)), Counter()
                with contextlib.suppress(KafkaError):
                    while True:
                        yield from self.transaction(connections, sender, sequences)

    def run(self, steps):
        producers, chance, coordinator = [], self.chance, self.coordinator
        for _ in range(steps):
            coordinator.now += 1 if chance.random() > 0.003 else TIMEOUT
            if not producers or chance.random() < 0.005:
                producers.append(self.producer())
            if next(producer := chance.choice(producers), "ended"):
                producers.remove(producer)
            if self.late and chance.random() < 0.16:
                coordinator.answer(*self.late.pop(chance.randrange(len(self.late))))
            if chance.random() < 0.5:
                coordinator.complete_commit()
            if chance.random() < 0.003:
                coordinator.cancel()
        return [commit for commit in coordinator.commits if commit != ((), None)]  # a late request can open one


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 20))])
def test_each_commit_is_one_complete_transaction(seed, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.transactions.transaction.MAX_EPOCH", 5)
    simulation = Simulation(seed)
    commits = simulation.run(5000)
    assert len(commits) == len(set(commits)) > 50
    assert simulation.acknowledged <= set(commits) <= simulation.requested


def test_last_epoch_is_followed_by_a_new_producer_id():
    last = Transaction(1, MAX_EPOCH, TIMEOUT).begun((1, MAX_EPOCH), PARTITIONS, 0)
    for value in (last, Transaction.from_row(last.to_row(TransactionRow("job")), TIMEOUT + 1)):
        assert value.initialised((1, MAX_EPOCH), TIMEOUT, 2).serial == (2, 0, 0)


def test_sequence_numbers_wrap_around():
    highest, partition = (1 << 31) - 1, PARTITIONS[0]
    value = Transaction(1, 0, sequences={partition: highest}).begun((1, 0), PARTITIONS, 0)
    batches = [
        TransactionBatch(partition, ProducerSequence(1, 0, sequence), 2, 1) for sequence in (highest, 1, highest)
    ]
    assert value.with_batches(batches, 10)[1] == [(0, True), (2, True), (0, False)]
