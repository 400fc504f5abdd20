"""Wide writes on a device that takes 3 ms for each flush, one at a time, like an SSD without power-loss protection.

The device is a loop device whose image is in memory, behind a FUSE file system with slow syncs. The baseline inserts the
same rows into PostgreSQL on the same device. This needs root on Linux, bindfs and a C compiler.
"""

import contextlib
import functools
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa

import jjq
from tests.bench.run import Run, percentile, seconds
from tests.bench.table import Row
from tests.support import services
from tests.support.brokers import serving

PARTITIONS = 24
ROWS = pa.table({"id": range(1000), "text": ["x" * 100] * 1000})
PEER = "PostgreSQL, COPY of the same rows"
_PERIOD_S = 0.2  # between the pushes of the stream
_SLOW_SYNC = """
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int fd) { usleep(3000); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { return fsync(fd); }
"""


def unavailable() -> str:
    if os.geteuid() or not all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control"))):
        return "needs root, FUSE and loop devices"
    return "" if all(map(shutil.which, ("bindfs", "cc", "mkfs.ext4"))) else "apt-get install bindfs gcc e2fsprogs"


@contextlib.contextmanager
def slow_disk() -> Iterator[Path]:
    """Yields an empty ext4 file system on the slow device."""
    call = functools.partial(subprocess.run, check=True)
    with tempfile.TemporaryDirectory(prefix="jjq-slow-disk-", dir="/tmp") as name, contextlib.ExitStack() as mounts:
        root = Path(name)
        root.chmod(0o755)  # PostgreSQL runs as another user

        def mount(folder: str, *command: object, **options: object) -> Path:
            (target := root / folder).mkdir()
            call([*command, target], **options)
            mounts.callback(call, ["umount", "--lazy", target])
            return target

        call(["cc", "-shared", "-fPIC", "-xc", "-", "-o", root / "slow.so"], input=_SLOW_SYNC, text=True)
        memory = mount("memory", "mount", "-t", "tmpfs", "tmpfs")
        call(
            ["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", memory / "image", "4G"],
            capture_output=True,
        )
        slow = mount("slow", "bindfs", memory, env=os.environ | {"LD_PRELOAD": str(root / "slow.so")})
        yield mount("disk", "mount", "-o", "loop", slow / "image")


def flushes(disk: Path) -> int:
    device = disk.stat().st_dev
    return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[15])


@contextlib.contextmanager
def inserting(disk: Path) -> Iterator[Callable[[], None]]:
    """Yields a call that commits the rows to PostgreSQL."""
    import psycopg

    server = services.Postgres(fsync="on")
    subprocess.run(["mv", server.directory, disk / "postgres"], check=True)  # it keeps its owner
    server.directory, server.log = disk / "postgres", disk / "postgres" / server.log.name
    text = "".join(f"{row['id']}\t{row['text']}\n" for row in ROWS.to_pylist())
    with server, psycopg.connect(server.new_database().url, autocommit=True) as connection:
        connection.execute("CREATE TABLE rows (id bigint, text text)")

        def insert() -> None:
            with connection.cursor().copy("COPY rows FROM STDIN") as copy:
                copy.write(text)

        yield insert


def keyed(store: jjq.Store, name: str) -> jjq.Topic:
    return store.create_topic(name, partitions=PARTITIONS, schema=ROWS.schema, key=["id"])


def writes(run: Run) -> list[Row]:
    """Each write has 1,000 keyed rows for 24 partitions. The device's flushes go to standard error."""
    if why := unavailable():
        return [Row("wide writes on a slow disk", PEER, "s", skipped=why)]
    with slow_disk() as disk, inserting(disk) as insert, jjq.open(disk / "store", maintenance=False) as store:
        topic, batches, counts = keyed(store, "rows"), itertools.count(), dict[str, list[int]]()

        def push() -> None:
            topic.push_table(ROWS)

        def commit() -> None:
            topic.push_table(ROWS, writer_id="w", batch_id=next(batches))

        def measure(name: str, write: Callable[[], object], before: Callable[[], object]) -> float:
            before()
            first, took = flushes(disk), seconds(write)
            counts.setdefault(name, []).append(flushes(disk) - first)
            return took

        with serving(disk / "store") as broker, jjq.connect(broker.flight) as client:
            remote = client.topic("rows")
            cases = {
                "push": (push, push),
                "push through a broker": (lambda: remote.push_table(ROWS), lambda: remote.push_table(ROWS)),
                "exactly-once commit": (commit, commit),
                "push after a commit": (push, commit),
                "commit after a push": (commit, push),
                PEER: (insert, insert),
            }
            figures = run.interleave(
                {name: functools.partial(measure, name, *each) for name, each in cases.items()}, 15
            )
    print("flushes:", json.dumps({name: statistics.median(each) for name, each in counts.items()}), file=sys.stderr)
    peer = figures.pop(PEER)
    return [Row(f"{name}, slow disk", PEER, "s", each, peer) for name, each in figures.items()]


def stream(run: Run) -> list[Row]:
    """Five pushes a second through a broker that runs a pipe and maintenance. `--scale 10` makes it five minutes."""
    if why := unavailable():
        return [Row("a stream and a pipe on a slow disk", PEER, "s", skipped=why)]
    count = run.scaled(150, 3)
    keys, values = [b"%d" % n for n in range(len(ROWS))], [json.dumps(row).encode() for row in ROWS.to_pylist()]
    starts, pushes = [], []
    with slow_disk() as disk:
        with inserting(disk) as insert:
            inserts = [seconds(insert) for _ in _paced(min(count, 150))]
        with jjq.open(disk / "store", maintenance=False) as store:
            store.create_topic("raw", partitions=PARTITIONS)
            table = keyed(store, "rows")
            store.create_pipe("raw", "rows")
            with serving(disk / "store") as broker, jjq.connect(broker.flight) as client, ThreadPoolExecutor(1) as pool:
                raw, first = client.topic("raw"), flushes(disk)
                arrivals = pool.submit(_arrivals, table, count + 1)
                for _ in _paced(count + 1):
                    starts.append(time.perf_counter())
                    pushes.append(seconds(lambda: raw.push_many(values, keys=keys)))
                delays = [end - start for start, end in zip(starts, arrivals.result(), strict=True)]
                print(f"flushes for each push: {(flushes(disk) - first) / (count + 1):.1f}", file=sys.stderr)
    return [
        Row(f"{what}, {name}, slow disk", PEER, "s", [percentile(times[1:], share)], [percentile(inserts, share)])
        for what, times in {"push beside a pipe": pushes, "from a push to the pipe's table": delays}.items()
        for name, share in {"median": 50, "p99": 99, "slowest": 100}.items()
    ]


def _arrivals(table: jjq.Topic, count: int) -> list[float]:
    """When the rows of each push were all in the table."""
    times, began = [], time.perf_counter()
    while len(times) < count:
        arrived, now = sum(each.end for each in table.offsets()) // len(ROWS), time.perf_counter()
        times += [now] * (arrived - len(times))
        assert now < max(times, default=began) + 120, "the pipe has stopped"
        time.sleep(0.05)
    return times


def _paced(count: int) -> Iterator[int]:
    for number in range(count):
        due = time.perf_counter() + _PERIOD_S
        yield number
        time.sleep(max(0, due - time.perf_counter()))


BENCHMARKS = {"slow-disk-writes": writes, "slow-disk-stream": stream}
