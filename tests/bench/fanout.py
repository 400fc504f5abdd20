"""Broker CPU time to deliver one record to many waiting Flight subscribers, against a minimal Flight server."""

import contextlib
import functools
import itertools
import queue
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from unittest import mock

from pyarrow import flight

import jjq
from jjq.client import connection
from tests.bench.run import Run
from tests.bench.table import Row
from tests.support.brokers import serving

VALUE = b"x" * 100
LAST = b"last"
CONNECTIONS = 10


class Relay(flight.FlightServerBase):
    """Answers request n with the nth pushed value, waiting for it if necessary. Stores nothing on disk."""

    def __init__(self) -> None:
        super().__init__("grpc://127.0.0.1:0")
        self._values: list[bytes] = []
        self._pushed = threading.Condition()

    def do_action(self, context: flight.ServerCallContext, action: flight.Action) -> list[bytes]:
        with self._pushed:
            if action.type == "push":
                self._values.append(action.body.to_pybytes())
                self._pushed.notify_all()
                return []
            self._pushed.wait_for(lambda: int(action.type) < len(self._values))
            return [self._values[int(action.type)]]


def settled_cpu_s(pid: int) -> float:
    """Wait until a process is nearly idle, and return its CPU time."""
    clock = (~pid << 3) | 2  # what clock_getcpuclockid returns on Linux
    for _ in range(50):
        before = time.clock_gettime(clock)
        time.sleep(0.2)
        if time.clock_gettime(clock) - before < 0.005:
            break
    return time.clock_gettime(clock)


def cpu_per_record(
    pid: int, streams: Sequence[Iterator[bytes]], push: Callable[[bytes], object], rounds: int
) -> list[float]:
    """Each figure covers the time from a push until every client waits again."""
    received: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def consume(stream: Iterator[bytes]) -> None:
        for value in iter(stream.__next__, LAST):
            received.put(value)

    threads = [threading.Thread(target=consume, args=(each,), daemon=True) for each in streams]
    for thread in threads:
        thread.start()
    times = []
    for _ in range(rounds + 1):
        push(VALUE)
        assert all(received.get(timeout=120) == VALUE for _ in streams)
        times.append(settled_cpu_s(pid))
    push(LAST)
    for thread in threads:
        thread.join()
    return [after - before for before, after in itertools.pairwise(times)]


def broker_cpu(place: Path, clients: int, rounds: int) -> list[float]:
    with serving(place / "store", "--no-http") as broker, contextlib.ExitStack() as stack:
        # Idle requests repeat when they time out, which is not a cost of the record.
        stack.enter_context(mock.patch.object(connection, "_WAIT_S", 30.0))
        stores = [stack.enter_context(jjq.connect(broker.flight)) for _ in range(CONNECTIONS)]
        topic = stores[0].create_topic("measured", sync="none")
        subscribers = [stores[number % CONNECTIONS].create_subscriber("measured") for number in range(clients)]
        streams = [(record.value for record in each) for each in subscribers]
        return cpu_per_record(broker.process.pid, streams, topic.push, rounds)


def relay_cpu(clients: int, rounds: int) -> list[float]:
    def call(client: flight.FlightClient, name: object, body: bytes = b"") -> bytes:
        return b"".join(each.body.to_pybytes() for each in client.do_action((str(name), body)))

    with contextlib.ExitStack() as stack:
        process = stack.enter_context(subprocess.Popen([sys.executable, "-m", __name__], stdout=subprocess.PIPE))
        stack.callback(process.kill)
        url = f"grpc://127.0.0.1:{int(process.stdout.readline())}"
        calls = [functools.partial(call, stack.enter_context(flight.FlightClient(url))) for _ in range(CONNECTIONS)]
        streams = [map(calls[number % CONNECTIONS], itertools.count()) for number in range(clients)]
        return cpu_per_record(process.pid, streams, functools.partial(calls[0], "push"), rounds)


def flight_fanout(run: Run) -> list[Row]:
    clients, rounds = run.amount(1000, 5), run.amount(5, 1)
    what, peer = f"broker CPU for one record, {clients:,} waiting subscribers", "bare Flight server that relays it"
    if sys.platform != "linux":
        return [Row(what, peer, "s", skipped="needs Linux's process clocks")]
    with run.place() as place:  # not interleaved, because an idle side's requests would time out and repeat
        return [Row(what, peer, "s", broker_cpu(place, clients, rounds), relay_cpu(clients, rounds))]


BENCHMARKS = {"flight-fanout": flight_fanout}

if __name__ == "__main__":
    server = Relay()
    print(server.port, flush=True)
    server.serve()
