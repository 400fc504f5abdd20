"""Producers, consumers and maintenance that run against three brokers while faults are injected."""

import contextlib
import itertools
import random
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa

import jjq
from jjq.postgres.driver import IDLE_MS
from tests.cluster.history import Entry, History
from tests.support import services
from tests.support.cluster import QUICK_EXPIRY, Cluster, Node, running_cluster, wait_until
from tests.support.proxy import Proxy, proxy
from tests.support.service_fixtures import required

TOPIC, PARTITIONS = "events", 24
RETRY_S = 120
RETENTION, SKEW_S = "3 hours", 4 * 3600  # a broker that trusted its own clock would expire every record
FAULTS = (
    "kill_broker",
    "pause_broker",
    "cut_connections",
    "lose_broker_replies",
    "lose_commit_replies",
    "restart_database",
    "lose_bucket",
    "freeze_client",
    "skew_clock",
)
# Records per write, bytes per record and seconds between writes. Large pushes bypass the database.
PRODUCERS = {
    "single": (1, 0, 0.1),
    "batch": (5, 100, 0.2),
    "keyed": (30, 0, 0.5),
    "table": (30, 0, 1.0),
    "large": (1, 300_000, 3.0),
    "staged": (4, 0, 1.5),
    "writer": (4, 0, 1.5),
}


class Workload:
    """Any error that reaches a producer or consumer fails the run, unless the documentation says to expect it."""

    def __init__(self, cluster: Cluster, postgres: services.Postgres, bucket: Proxy, seed: int) -> None:
        self.cluster, self._postgres, self._bucket = cluster, postgres, bucket
        self.history, self.counts = History(), Counter()
        self._random = random.Random(seed)
        self._stop_writing, self._stop_reading = threading.Event(), threading.Event()
        self._pool = ThreadPoolExecutor(16)
        self._clients: dict[str, jjq.Store] = {}
        self.topic = cluster.store.create_topic(
            TOPIC, partitions=PARTITIONS, segment_rows=10, segment_bytes=256 << 10, retention=RETENTION
        )
        cluster.store.create_subscriber(TOPIC, "reader")
        cluster.store.channel(TOPIC, "work", create=True, max_attempts=None, ack_timeout=5).close()
        self.history.readers["subscriber"], self.history.workers["channel"] = [], []
        self._writers = [self._start(name, self._produce, name) for name in PRODUCERS]
        self._others = [self._start(each.__name__, each) for each in (self._poll, self._work, self._maintain)]

    def _start(self, name: str, run: Callable, *arguments: object) -> Future:
        node = self.cluster.nodes[len(self._clients) % len(self.cluster.nodes)]
        self._clients[name] = jjq.connect(node.url, retry_s=RETRY_S)
        return self._pool.submit(run, self._clients[name], *arguments)

    def close(self) -> None:
        self._stop_writing.set()
        self._stop_reading.set()
        for client in self._clients.values():
            client.close()
        self._pool.shutdown()

    def _produce(self, client: jjq.Store, name: str) -> None:
        topic, (count, size, pause) = client.topic(TOPIC), PRODUCERS[name]
        for batch in itertools.count():
            numbers, partition = range(batch * count, (batch + 1) * count), batch % PARTITIONS
            values = [f"{name} {number}".ljust(size).encode() for number in numbers]
            if name in ("keyed", "table"):  # these write to many partitions at once
                table = pa.table({"value": values})
                if name == "keyed":
                    pushed = topic.push_many(values, keys=values)
                else:
                    pushed = topic.push_table(table, key="value", writer_id=name, batch_id=batch)
                positions = [(each.partition, each.offset) for each in pushed]
            else:
                start = self._write(client, topic, name, batch, partition, values)
                positions = [(partition, start + i) for i in range(count)]
            self.history.acknowledged.extend([Entry(*at, name, n) for at, n in zip(positions, numbers, strict=True)])
            self.counts[name] += 1
            if self._stop_writing.wait(0 if name in ("staged", "writer") else pause):
                return

    def _write(self, client: jjq.Store, topic: jjq.Topic, name: str, batch: int, partition: int, values: list) -> int:
        """Write to one partition, and return the first offset."""
        if len(values) == 1:
            return topic.push(values[0], partition=partition).offset
        if name == "batch":
            return topic.push_many(values, partition=partition).ranges[0].start
        with client.stage(default_partition=partition) as stage:
            stage.write(topic, pa.table({"value": values[:2]}))
            self._stop_writing.wait(PRODUCERS[name][2])  # lets faults hit an open stage
            stage.write(topic, pa.table({"value": values[2:]}))
            writer = (name, batch) if name == "writer" else ()
            return client.commit(stage.finish(), *writer).positions[TOPIC][partition][0]

    def _poll(self, client: jjq.Store) -> None:
        with client.subscriber("reader") as subscriber:
            while not self._stop_reading.wait(0.2):
                records = subscriber.poll(timeout=0.5)
                self.history.readers["subscriber"] += [Entry.of(r.partition, r.offset, r.value) for r in records]
                subscriber.commit()

    def _work(self, client: jjq.Store) -> None:
        with client.channel(TOPIC, "work") as channel:
            while not self._stop_reading.wait(0.2):
                deliveries = channel.receive(200, timeout=0.5)
                records = [each.record for each in deliveries]
                self.history.workers["channel"] += [Entry.of(r.partition, r.offset, r.value) for r in records]
                with contextlib.suppress(jjq.DeliveryExpired):
                    channel.ack_many(deliveries)

    def _maintain(self, client: jjq.Store) -> None:
        while not self._stop_reading.wait(2.0):
            report = client.maintain(grace_us=0)
            self.counts.update(compacted=report.compacted, collected=report.removed)

    def _wait(self, condition: Callable[[], object]) -> None:
        def check() -> object:
            for each in (*self._writers, *self._others):
                if each.done():
                    each.result()
            return condition()

        wait_until(check, 2 * RETRY_S)

    def inject(self, count: int) -> None:
        """Inject every kind of fault in turn, in random order, each at a broker that has a client."""
        kinds = (kind for _ in range(count) for kind in self._random.sample(FAULTS, len(FAULTS)))
        for kind in itertools.islice(kinds, count):
            node = self.cluster.node_of(self._random.choice(list(self._clients.values())))
            self.history.faults.append(f"{kind} {node.url} after {len(self.history.acknowledged)} records")
            getattr(self, kind)(node)
            # Wait for one producer only, so that the next fault can hit the others while they recover.
            goal = self.counts["single"] + 2
            self._wait(lambda goal=goal: self.counts["single"] >= goal)

    def _linger(self) -> None:
        time.sleep(self._random.uniform(0.2, 0.8))

    def kill_broker(self, node: Node) -> None:
        node.kill()
        node.start()

    def pause_broker(self, node: Node) -> None:
        """The broker wakes up with requests that its clients have meanwhile sent elsewhere."""
        node.process.send_signal(signal.SIGSTOP)
        self._linger()
        with node.front.outage():
            time.sleep(self._random.choice([0.3, 0.3, 4.0]))  # sometimes beyond the lifetime of its locks
        node.process.send_signal(signal.SIGCONT)

    def cut_connections(self, node: Node) -> None:
        node.front.cut_after = self._random.randint(1, 2000)
        node.back.cut_after = self._random.randint(1, 20_000)

    def lose_broker_replies(self, node: Node) -> None:
        """The broker executes requests, and their senders repeat them on another one."""
        node.front.hang(answers_only=True)
        self._linger()
        with node.front.outage():
            node.front.flow()
            self._linger()

    def lose_commit_replies(self, node: Node) -> None:
        node.back.lose_reply_to = self._random.choice([b"COMMIT\0", b"append_topic"])
        self._linger()

    def restart_database(self, _: Node) -> None:
        self._postgres.restart()

    def lose_bucket(self, _: Node) -> None:
        with self._bucket.outage():
            time.sleep(self._random.uniform(0.5, 2.0))

    def freeze_client(self, _: Node) -> None:
        """A client stops inside a transaction that holds the store-wide lock and the ends of all partitions."""
        with contextlib.suppress(jjq.StoreError), self.cluster.store.context.storage.topics.lock(self.topic.id) as lock:
            lock.close_active("altered")
            time.sleep(self._random.choice([0.5, 0.5, IDLE_MS / 1000 + 0.5]))  # sometimes until the server ends it

    def skew_clock(self, node: Node) -> None:
        node.kill()
        node.start(self._random.choice([-SKEW_S, SKEW_S]))
        with jjq.connect(node.url, retry_s=RETRY_S) as client:
            client.maintain()

    def finish(self) -> History:
        """Stop the producers, let the consumers catch up, and read the final log."""
        self._stop_writing.set()
        self._wait(lambda: all(each.done() for each in self._writers))
        subscriber, total = self.cluster.store.subscriber("reader"), sum(each.end for each in self.topic.offsets())
        self._wait(lambda: sum(subscriber.positions().values()) == total)
        self._wait(lambda: len(set(self.history.workers["channel"])) >= total)
        self._stop_reading.set()
        for each in (*self._writers, *self._others):
            each.result()
        self.counts["lost database replies"] = sum(node.back.lost_replies for node in self.cluster.nodes)
        self.history.log = read_log(self.topic)
        self.history.readers["sharded read"] = read_log(self._clients["single"].topic(TOPIC))
        return self.history


def read_log(topic: jjq.Topic) -> list[Entry]:
    rows = topic.read(metadata=["_partition", "_offset"]).read_all().to_pylist()
    return [Entry.of(row["_partition"], row["_offset"], row["value"]) for row in rows]


@contextlib.contextmanager
def running_workload(minio: services.Minio, directory: Path, seed: int, prelude: str = "") -> Iterator[Workload]:
    """Start a workload on a PostgreSQL server of its own. Saves `history.json` beside the brokers' logs."""
    with required(services.Postgres) as postgres, proxy(minio.port) as bucket_proxy:
        bucket = minio.new_bucket().through(bucket_proxy.port)
        with (
            running_cluster(
                postgres.new_database(), bucket, directory, "--no-http", prelude=QUICK_EXPIRY + prelude
            ) as cluster,
            contextlib.closing(Workload(cluster, postgres, bucket_proxy, seed)) as workload,
        ):
            try:
                yield workload
            finally:
                workload.history.save(directory / "history.json")
