"""The cost of ten streams in one application: their memory, a small micro-batch, and waiting for records."""

import contextlib
import time
from collections.abc import Callable

from confluent_kafka import Producer
from pyspark.sql.streaming import StreamingQuery

import jjq
from pyspark_jjq import register_catalog
from tests.bench.kafka.broker import Kafka
from tests.bench.kafka.port import CLIENT
from tests.bench.run import Run, cpu_s
from tests.bench.shared import needs_servers
from tests.bench.spark_memory import descendants
from tests.bench.spark_session import session, with_adapter
from tests.bench.table import Row, at_most
from tests.support import services
from tests.support.host_processes import memory_of_pythons

PARTITIONS, KEYS, VALUE = 6, [str(number) for number in range(60)], b"x" * 200
CATALOG, FORMAT, PLAIN = "catalog", 'format("jjq")', "without the adapter"


def _cpu_s_of(action: Callable[[], object]) -> float:
    """The CPU time of Spark, its Python workers and the servers."""

    def used() -> dict[int, float]:
        found = {}
        for pid in descendants(b""):
            with contextlib.suppress(OSError):
                found[pid] = cpu_s(pid)
        return found

    before = used()
    action()
    return sum(seconds - before.get(pid, 0) for pid, seconds in used().items())


class _Streams:
    def __init__(self, run: Run) -> None:
        self._run, self._names = run, [f"t{number}" for number in range(run.amount(10, 2))]
        self._topics = [name + suffix for name in self._names for suffix in ("", "_out")]

    def through_kafka(self, kafka: Kafka) -> dict[str, float]:
        kafka.create(self._topics, PARTITIONS)
        producer = Producer(CLIENT | {"bootstrap.servers": kafka.address, "linger.ms": 1000})

        def send(name: str) -> None:
            for key in KEYS:
                producer.produce(name, VALUE, key)
            producer.flush()

        return self._measure(send, "kafka", kafka.options(**{"kafka.fetch.max.wait.ms": 10}))

    def through_jjq(self, store: jjq.Store, source: str, statements: Callable[[], int] = int) -> dict[str, float]:
        topics = {name: store.create_topic(name, partitions=PARTITIONS) for name in self._topics}
        options = {"url" if "://" in store.location else "path": store.location}
        register_catalog(session(), **options)
        return self._measure(
            lambda name: topics[name].push_many([VALUE] * len(KEYS), keys=KEYS), source, options, statements
        )

    def _measure(
        self, send: Callable[[str], object], source: str, options: dict[str, str], statements: Callable[[], int] = int
    ) -> dict[str, float]:
        rounds, idle_s = self._run.amount(3, 1), self._run.amount(5, 1)
        with self._run.place() as checkpoints, contextlib.ExitStack() as running:
            queries = [_start(source, options, name, str(checkpoints / name)) for name in self._names]
            for query in queries:
                running.callback(query.stop)

            def micro_batches() -> None:
                for _ in range(rounds):
                    for name in self._names:
                        send(name)
                    for query in queries:
                        query.processAllAvailable()

            micro_batches()
            figures = {"batch": _cpu_s_of(micro_batches) / rounds / len(queries), "memory": memory_of_pythons()[1]}
            for query in queries:
                assert sum(progress.numInputRows for progress in query.recentProgress) == 2 * rounds * len(KEYS)
            time.sleep(idle_s)
            before = statements()
            figures["idle"] = _cpu_s_of(lambda: time.sleep(idle_s)) / idle_s
            return figures | {"statements": (statements() - before) / idle_s}


def _start(source: str, options: dict[str, str], name: str, checkpoint: str) -> StreamingQuery:
    if source == "catalog":
        rows = session().readStream.table(f"jjq.{name}").select("key", "value")
        return rows.writeStream.toTable(f"jjq.{name}_out", checkpointLocation=checkpoint)
    rows = session().readStream.format(source).load(**options, subscribe=name, startingOffsets="earliest")
    writer = rows.select("key", "value").writeStream.format(source)
    query = writer.start(**options, topic=f"{name}_out", checkpointLocation=checkpoint)
    while query.status["message"].startswith("Initializing"):  # Spark gives each Python source only 10 s to start
        query.awaitTermination(0.1)
    return query


@needs_servers
def ten_streams(run: Run, kafka: Kafka) -> list[Row]:
    streams, ours = _Streams(run), {}
    with run.place() as directory:
        # The plain source is last, because its workers outlive their queries.
        for number, label in enumerate((CATALOG, FORMAT, PLAIN)):
            adapter = with_adapter() if label == FORMAT else contextlib.nullcontext()
            with jjq.open(directory / str(number), maintenance=False) as store, adapter:
                ours[label] = streams.through_jjq(store, "catalog" if label == CATALOG else "jjq")
        theirs = streams.through_kafka(kafka)
        with services.Postgres(shared_preload_libraries="pg_stat_statements") as postgres, services.Minio() as minio:
            postgres.sql("CREATE EXTENSION pg_stat_statements")
            count = "SELECT sum(calls) FROM pg_stat_statements"
            with jjq.open(postgres.new_database().url, data=minio.new_bucket().url, maintenance=False) as store:
                shared = streams.through_jjq(store, "catalog", lambda: int(postgres.sql(count)))
    peer = "Kafka, with its broker"
    rows = [
        Row(f"ten streams, {label}: {what}", peer, unit, [figures[figure]], [theirs[figure]])
        for figure, what, unit in (("idle", "CPU while idle", " cores"), ("batch", "CPU for a micro-batch", "s"))
        for label, figures in (*ours.items(), ("shared store", shared))
    ]
    memory = {label: [figures["memory"]] for label, figures in ours.items()}
    batch = {label: [figures["batch"]] for label, figures in ours.items()}
    return [
        *rows,
        Row("ten streams, catalog: Python's memory", PLAIN, "B", memory[CATALOG], memory[PLAIN]),
        Row(f"ten streams, {FORMAT}: Python's memory", CATALOG, "B", memory[FORMAT], memory[CATALOG], at_most(1.15)),
        Row(
            f"ten streams, {FORMAT}: CPU against the catalog",
            CATALOG,
            "s",
            batch[FORMAT],
            batch[CATALOG],
            at_most(1.15),
        ),
        Row(
            "ten streams, shared store: statements while idle",
            "one for each stream",
            "/s",
            [shared["statements"]],
            [10],
        ),
    ]
