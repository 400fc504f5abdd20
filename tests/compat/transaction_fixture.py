"""Fills a store with open Kafka transactions. Only the recorder runs the `fill` functions."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import jjq
from tests.compat.keyed_fixture import serving
from tests.support.brokers import create_token_secret
from tests.support.kafka import Wire
from tests.support.kafka_transactions import Transactor

LARGE = [bytes([number]) * 600_000 for number in range(3)]  # more than the catalog holds of one transaction
CENTURY_US = 100 * 365 * 86_400 * 10**6
RIGHTS = {
    "owner": {"write": "out-*", "read": "in"},
    "stranger": {"write": "other", "read": "*"},
    "blind": {"write": "out-1"},
}


@contextlib.contextmanager
def without_timeouts() -> Iterator[None]:
    """Give new producers a timeout of a century, because no setting allows more than a week."""
    from jjq.server.kafka.transactions.transaction import Transaction

    initialised = Transaction.initialised

    def with_long_timeout(transaction: Transaction, sender: object, _: int, *rest: object) -> Transaction:
        return initialised(transaction, sender, CENTURY_US, *rest)

    with mock.patch.object(Transaction, "initialised", with_long_timeout):
        yield


def fill(location: str, directory: Path) -> None:
    """`job` has committed once, and now holds two records and an offset. `bulk` holds `LARGE`. `slow` has timed out."""
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("in").push_many([b"a", b"b", b"c"])
        store.create_topic("out")
    with serving(location) as broker:
        wire = broker.wire()
        with without_timeouts():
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


def fill_with_tokens(path: Path, directory: Path) -> None:
    """The token `owner` has opened `job`, which holds only an offset. `secrets.json` has the tokens of `RIGHTS`."""
    from jjq.server.operations.internals import transactions_of

    with jjq.open(path, maintenance=False) as store:
        store.create_topic("in").push(b"a")
    secrets = {name: create_token_secret(path, name, **rights) for name, rights in RIGHTS.items()}
    (directory / "secrets.json").write_text(json.dumps(secrets))
    with serving(str(path)) as broker, without_timeouts():
        wire = broker.wire()
        assert wire.log_in(secrets["owner"]) == 0
        job = Transactor.started(wire, "job")
        assert job.hold_offset("group", "in", 1) == 0
        (directory / "producers.json").write_text(json.dumps({"job": [job.id, job.epoch, 0]}))
        state = transactions_of(broker.store).find("job").state
        assert [name for name in ("out-*", "in") if json.dumps(name) not in state] == []


def resumed(wire: Wire, name: str, directory: Path) -> Transactor:
    """The fixture's producer on a new connection."""
    producer = Transactor(wire, name)
    saved = json.loads((directory / "producers.json").read_text())
    producer.id, producer.epoch, producer.sequences["out", 0] = saved[name]
    return producer
