"""From Kafka's producers to a table: jjq with a Spark stream or a pipe, against Kafka, Spark and Delta Lake.

Producers, broker and Spark share the machine. Two cores starve the peer, which is built for more.
`python -m tests.bench.kafka.ingest_path FILE` runs the comparison that FILE names, and replaces it with the rows.
"""

import bisect
import contextlib
import json
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean

import jjq
from tests.bench.kafka.artifacts import SERVER, jars
from tests.bench.kafka.broker import CONSUMER, broker
from tests.bench.kafka.ingest import RATES, Load
from tests.bench.run import Run
from tests.bench.spark_session import session, with_adapter
from tests.bench.table import Row
from tests.support.brokers import serving

PEER = "Kafka and Delta Lake"
LADDER = 80_000, 40_000, 20_000, 10_000, 5000, 1000
Table = tuple[Load, Callable[[], int]]  # the producers, and the count of visible rows


@contextlib.contextmanager
def _stream(source, sink: str, checkpoint: Path, trigger_s: int, **options: str) -> Iterator[None]:
    """Two tasks write two files in each micro-batch, instead of twelve."""
    records = source.option("startingOffsets", "earliest").load().coalesce(2)
    rows = records.selectExpr("inline(array(from_json(string(value), 'n long, text string')))")
    writer = rows.writeStream.format(sink).options(checkpointLocation=str(checkpoint), **options)
    query = writer.trigger(processingTime=f"{trigger_s} seconds").start()
    try:
        yield
    finally:
        query.stop()


@contextlib.contextmanager
def _jjq(run: Run, *, is_piped: bool) -> Iterator[Table]:
    with contextlib.ExitStack() as opened:
        place = opened.enter_context(run.place())
        served = opened.enter_context(serving(place / "store", "--kafka-port", "0"))
        store = opened.enter_context(jjq.open(served.store, maintenance=False))
        load = Load(served.ready["kafka"].partition("://")[2])
        if is_piped:
            store.create_pipe(load.topic, "table")
        else:
            opened.enter_context(with_adapter())
            source = session().readStream.format("jjq").options(broker=served.flight, subscribe=load.topic)
            opened.enter_context(_stream(source, "jjq", place / "checkpoint", 1, broker=served.flight, topic="table"))
        table = load, lambda: sum(at.end for found in store.offsets(["table"]).values() for at in found.partitions)
        _delays(table, 2000, run.amount(3 if is_piped else 10, 1))
        yield table


@contextlib.contextmanager
def _delta(run: Run, address: str, trigger_s: int, warm_up_s: int) -> Iterator[Table]:
    load, counts = Load(address), list[int]()
    options = CONSUMER | {"kafka.bootstrap.servers": address, "subscribe": load.topic, "kafka.fetch.max.wait.ms": 10}
    source = session().readStream.format("kafka").options(**options)

    def visible() -> int:
        while (commit := place / "table" / "_delta_log" / f"{len(counts):020}.json").exists():
            actions = map(json.loads, commit.read_text(encoding="utf-8").splitlines())
            counts.append(
                sum(json.loads(action["add"]["stats"])["numRecords"] for action in actions if "add" in action)
            )
        return sum(counts)

    with run.place() as place, _stream(source, "delta", place / "checkpoint", trigger_s, path=str(place / "table")):
        _delays((load, visible), 2000, run.amount(warm_up_s, 1))
        yield load, visible


def _delays(table: Table, rate: int, seconds: int, max_backlog_s: float = 120) -> list[float]:
    """Ten samples a second of the time from when the nth event was due until the table had n rows."""
    load, visible = table
    first, began, seen = load.sent, time.monotonic(), [(0, 0.0)]
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(load.send, rate, seconds, max_backlog_s)
        while not sending.done() or seen[-1][0] < len(sending.result()):
            assert time.monotonic() < began + seconds + 300, "the table has stopped growing"
            time.sleep(0.05)
            seen.append((visible() - first, time.monotonic() - began))
    assert visible() == load.sent
    return [seen[bisect.bisect(seen, (n + 1, 0.0))][1] - n / rate for n in range(0, load.sent - first, rate // 10)]


def _freshness(run: Run, table: Table, rounds: int = 2) -> dict[int, list[float]]:
    rates, seconds = RATES[: run.amount(3, 1)], run.amount(10, 1)
    return {rate: [fmean(_delays(table, rate, seconds)) for _ in range(run.amount(rounds, 1))] for rate in rates}


def keeps_up(delays: list[float]) -> bool:
    """Whether the table's backlog stops growing while producers send for a minute.

    The delays of the last events do not tell, because a table catches up faster once the producers have stopped.
    """
    arrivals = [tick + 10 * delay for tick, delay in enumerate(delays)]
    backlog_s = [(tick - bisect.bisect(arrivals, tick)) / 10 for tick in range(600)]
    return len(delays) == 600 and fmean(backlog_s[400:]) < fmean(backlog_s[200:400]) + 2


def _highest_rate(run: Run, table: Table) -> int:
    """The first rate at which acknowledgements lag by under 3 s, and the table keeps up."""
    for rate in LADDER[run.amount(0, -1) :]:
        delays = _delays(table, rate, run.amount(60, 1), max_backlog_s=3)
        print(f"{rate:,}/s: {len(delays) / 10:.0f} s sent, mean delay {fmean(delays):.1f} s", file=sys.stderr)
        if run.quick or keeps_up(delays):
            return rate
    raise AssertionError("no rate was sustained")


def _ours(run: Run, measure: Callable) -> Iterator[tuple[str, object]]:
    for name in ("Spark stream", "pipe"):
        with _jjq(run, is_piped=name == "pipe") as table:
            yield name, measure(run, table)


def path(run: Run) -> list[Row]:
    """At each rate, the peer counts with the better of two triggers."""
    theirs = {}
    with run.place() as place, broker(place, jars(run.cache, *SERVER)) as address:
        for trigger_s, warm_up_s in [(1, 40), (5, 2)][: run.amount(2, 1)]:
            with _delta(run, address, trigger_s, warm_up_s) as table:
                theirs[trigger_s] = _freshness(run, table)
    rows = []
    for name, ours in _ours(run, _freshness):
        for rate, delays in ours.items():
            _, best = min((fmean(found[rate]), trigger_s) for trigger_s, found in theirs.items())
            what = f"{name}: mean time until an event is in the table, {rate:,} events/s"
            rows.append(Row(what, f"{PEER}, trigger of {best} s", "s", delays, theirs[best][rate]))
    return rows


def sustained(run: Run) -> list[Row]:
    with (
        run.place() as place,
        broker(place, jars(run.cache, *SERVER)) as address,
        _delta(run, address, run.amount(10, 1), 40) as table,
    ):
        theirs = _highest_rate(run, table)
    what, peer = "highest rate for a minute, in doubling steps", f"{PEER}, trigger of 10 s"
    return [Row(f"{name}: {what}", peer, "/s", [rate], [theirs]) for name, rate in _ours(run, _highest_rate)]


if __name__ == "__main__":
    job = Path(sys.argv[1])
    name, run = pickle.loads(job.read_bytes())
    job.write_bytes(pickle.dumps({"path": path, "sustained": sustained}[name](run)))
