"""Fills a store with open Kafka transactions. Only the recorder runs `fill`."""

import json
from pathlib import Path
from unittest import mock

import jjq
from tests.compat.keyed_fixture import serving
from tests.support.kafka import Wire
from tests.support.kafka_transactions import Transactor

LARGE = [bytes([number]) * 600_000 for number in range(3)]  # more than the catalog holds of one transaction
CENTURY_US = 100 * 365 * 86_400 * 10**6


def fill(location: str, directory: Path) -> None:
    """`job` has committed once, and now holds two records and an offset. `bulk` holds `LARGE`. `slow` has timed out."""
    from jjq.server.kafka.transactions.transaction import Transaction

    def without_timeout(transaction: Transaction, sender: object, _: int, *rest: object) -> Transaction:
        return initialised(transaction, sender, CENTURY_US, *rest)

    with jjq.open(location, maintenance=False) as store:
        store.create_topic("in").push_many([b"a", b"b", b"c"])
        store.create_topic("out")
    with serving(location) as broker:
        wire, initialised = broker.wire(), Transaction.initialised
        with mock.patch.object(Transaction, "initialised", without_timeout):  # no setting allows more than a week
            job, bulk = Transactor.started(wire, "job"), Transactor.started(wire, "bulk")
        job.write("out", [b"committed"])
        assert job.hold_offset("group", "in", 1) == job.commit() == 0
        job.write("out", [b"first", b"second"])
        assert job.hold_offset("group", "in", 3) == 0
        for value in LARGE:
            bulk.write("out", [value])
        slow = Transactor.started(wire, "slow", timeout_ms=5000)
        slow.write("out", [b"late"])
        producers = {each.name: [each.id, each.epoch, each.sequences["out", 0]] for each in (job, bulk, slow)}
        (directory / "producers.json").write_text(json.dumps(producers))


def resumed(wire: Wire, name: str, directory: Path) -> Transactor:
    """The fixture's producer on a new connection."""
    producer = Transactor(wire, name)
    saved = json.loads((directory / "producers.json").read_text())
    producer.id, producer.epoch, producer.sequences["out", 0] = saved[name]
    return producer
