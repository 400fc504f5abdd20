"""Broker processes on one shared store, optionally with a fault proxy on each side of every broker."""

import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jjq
from tests.support.brokers import NO_CHILDREN, environment
from tests.support.proxy import proxy
from tests.support.services import Bucket, Database

# Code to run in a broker before it starts.
QUICK_EXPIRY = """
import jjq.storage.cluster, jjq.postgres.heartbeats
jjq.postgres.heartbeats.LIFETIME_S = jjq.storage.cluster._STALE_S = 3.0
"""
NO_DEDUPLICATION = """
import os, jjq.postgres.appender
jjq.postgres.appender.receipt_id = lambda *_: os.urandom(16).hex()
"""
SKEWED_CLOCK = """
import os, time
real_ns, skew_ns = time.time_ns, int(os.environ["SKEW_S"]) * 10**9
time.time_ns = lambda: real_ns() + skew_ns
time.time = lambda: time.time_ns() / 1e9
"""


def wait_until(condition: Callable[[], Any], seconds: float = 120) -> Any:
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)
    return result


class Node(contextlib.ExitStack):
    """A restartable broker. If proxied, clients reach it through `front`, and it reaches PostgreSQL through `back`."""

    def __init__(self, database: Database, log: Path, options: tuple[str, ...], prelude: str, proxied: bool) -> None:
        super().__init__()
        self.log, self.front = log, None
        if proxied:
            self.front, self.back = self.enter_context(proxy(0)), self.enter_context(proxy(database.port))
            database, options = (
                database.through(self.back.port),
                (*options, f"--advertise-flight-port={self.front.port}"),
            )
        if prelude:
            options = (NO_CHILDREN, *options)
        program = f"{SKEWED_CLOCK}{prelude}\nimport runpy\nrunpy.run_module('jjq', run_name='__main__')"
        flags = ["--store", f"{database.url}?retry_s=3", "--flight-port=0", "--http-port=0", "--json", *options]
        self._command = [sys.executable, "-c", program, "serve", *flags]
        self.start()
        self.callback(self.kill)

    def start(self, skew_s: int = 0) -> None:
        variables = environment(TMPDIR=str(self.log.parent), OPENBLAS_NUM_THREADS="1", SKEW_S=str(skew_s))
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self._command, stdout=subprocess.PIPE, stderr=log, env=variables)
        line = self.process.stdout.readline()
        assert line, self.log.read_text()[-2000:]
        ready = json.loads(line)
        self.url, self.http, self.port = ready["flight"], ready["http"], int(ready["flight"].rpartition(":")[2])
        if self.front is not None:
            self.url, self.front.target, self.front.refusing = self.front.url, self.port, False

    def kill(self) -> None:
        if self.front is not None:
            self.front.refusing = True  # another process may get the broker's port
        self.process.kill()
        self.process.wait()
        self.process.stdout.close()


class Cluster:
    """Brokers, and `store`, which is opened directly."""

    def __init__(self, store: jjq.Store, nodes: list[Node]) -> None:
        self.store, self.nodes = store, nodes
        self.url = "jjq://" + ",".join(node.url.removeprefix("jjq://") for node in nodes)

    def node_of(self, client: jjq.Store) -> Node:
        return next(node for node in self.nodes if node.url == str(client.backend.connection.address))

    def settle(self) -> None:
        """Wait until every broker knows all the others."""
        for node in self.nodes:
            with jjq.connect(node.url) as client:
                wait_until(lambda: len(client.backend.connection.ask("hello")["cluster"]) == len(self.nodes))


@contextlib.contextmanager
def running_cluster(
    database: Database,
    bucket: Bucket,
    directory: Path,
    *options: str,
    size: int = 3,
    prelude: str = QUICK_EXPIRY,
    proxied: bool = True,
) -> Iterator[Cluster]:
    with jjq.open(database.url, data=bucket.url, maintenance=False) as store, contextlib.ExitStack() as stack:
        logs = [directory / f"broker-{number}.log" for number in range(size)]
        cluster = Cluster(store, [stack.enter_context(Node(database, log, options, prelude, proxied)) for log in logs])
        cluster.settle()
        yield cluster
