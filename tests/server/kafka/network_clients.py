"""The programs that `test_two_networks.py` runs on its hosts. The first argument names a function."""

import contextlib
import os
import select
import socket
import sys
import threading

from confluent_kafka import TopicPartition

import jjq
from tests.support.kafka import WAIT_S, Clients, deliver

PARTITIONS = 8


def publish(port, target):
    """Forward a loopback port to a broker's first listener, as a container engine does."""

    def forward(source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    listening = socket.create_server(("127.0.0.1", int(port)))
    print("ready", flush=True)
    while True:
        client, _ = listening.accept()
        broker = socket.create_connection((target, 9092))
        threading.Thread(target=forward, args=(client, broker)).start()
        threading.Thread(target=forward, args=(broker, client)).start()


def produce(address, outcome):
    """Write to each partition in a transaction, which is `committed` or `abandoned`."""
    with contextlib.ExitStack() as opened:
        producer = Clients(address, opened).producer({"transactional.id": "loader", "transaction.timeout.ms": 900_000})
        producer.init_transactions(WAIT_S)
        producer.begin_transaction()
        messages = [{"value": f"{outcome} {number}", "partition": number} for number in range(PARTITIONS)]
        assert [error for error, _ in deliver(producer, "in", messages)] == [None] * PARTITIONS
        if outcome == "abandoned":
            os._exit(0)
        producer.commit_transaction(WAIT_S)


def commit_start(address):
    """Give the group offsets, so that its members never look up where a partition begins.

    If a rebalance interrupts that lookup, librdkafka 2.16 fetches the revoked partition anyway. It delivers those records
    when it gets the partition back, although another member has committed them.
    """
    with contextlib.ExitStack() as opened:
        offsets = [TopicPartition("in", number, 0) for number in range(PARTITIONS)]
        Clients(address, opened).consumer("copiers").commit(offsets=offsets, asynchronous=False)


def copy(address):
    """Copy records and commit their offsets in transactions, as a member of a group, until the input is closed."""
    with contextlib.ExitStack() as opened:
        clients = Clients(address, opened)
        producer = clients.producer({"transactional.id": socket.gethostname()})
        producer.init_transactions(WAIT_S)
        print("brokers", len(producer.list_topics(timeout=WAIT_S).brokers), flush=True)
        consumer = clients.consumer("copiers")
        consumer.subscribe(["in"], on_assign=lambda _, partitions: print("assigned", len(partitions), flush=True))
        while not select.select([sys.stdin], [], [], 0)[0]:
            message = consumer.poll(0.1)
            if message is None:
                continue
            assert message.error() is None
            producer.begin_transaction()
            producer.produce("out", message.value(), partition=message.partition())
            positions = consumer.position(consumer.assignment())
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), WAIT_S)
            producer.commit_transaction(WAIT_S)
            print("copied", flush=True)


def copied_values():
    with jjq.open(os.environ["JJQ_STORE"], maintenance=False) as store:
        return sorted(store.topic("out").read().read_all()["value"].to_pylist())


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
