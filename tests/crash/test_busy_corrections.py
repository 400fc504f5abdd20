"""Corrections beside every kind of writer and consumer, while the broker that runs them is killed in their swaps."""

import contextlib
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.engine.swaps.continuation import Handover
from tests.support.brokers import serving
from tests.support.cluster import QUICK_EXPIRY, wait_until
from tests.support.ledgers import SCHEMA, Consumers, Ledger, Writers
from tests.support.nsq import port_of
from tests.support.ports import free_port
from tests.support.stores import assert_intact
from tests.support.versions import rebuild

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

# The steps of a handover, with whether the swap has been committed by then.
STEPS = {"complete": False, "commit": False, "report": True}
DIES_ON_REQUEST = f"""
import os, pathlib, runpy, signal, sys, time
from jjq.engine.swaps.continuation import Handover

def dying(step, run):
    def run_and_die(*arguments):
        result = run(*arguments)
        if (request := pathlib.Path(os.environ["REQUESTS"], step)).exists():
            request.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        return result
    return run_and_die

def prepare_and_wait(self, prepare=Handover.prepare):
    prepare(self)
    (gate := pathlib.Path(os.environ["REQUESTS"], "prepared")).touch()
    while gate.exists():
        time.sleep(0.005)

Handover.prepare = prepare_and_wait
for step in {list(STEPS)}:
    setattr(Handover, step, dying(step, getattr(Handover, step)))
del sys.argv[1]
runpy.run_module("jjq", run_name="__main__")
"""


def stored(store):
    table = store.topic("t").read().read_all()
    return Counter(zip(table["writer"].to_pylist(), table["n"].to_pylist(), strict=True))


def correct(store, name, n):
    if name == "source":  # its consumer is the pipe, whose ledger is the table
        assert store.delete_rows(name, f"_key = 'old {n}'") == 1
        return
    row = dict.fromkeys(store.topic("t").schema.names) | {"writer": "corrected", "n": n}
    store.overwrite_topic("t", [row], f"writer IN ('old', 'corrected') AND n = {n}")


def repeated(rows):
    return [row for row, count in Counter(rows).items() if count > 1]


def take(missing, rows):
    missing -= {(row["writer"], row["n"]) for row in rows}
    return missing


def errors(ledgers):
    return {ledger.kind: ledger.errors[:2] for ledger in ledgers if ledger.errors}


@pytest.mark.exhaustive
@pytest.mark.parametrize("kinds", [Consumers.KINDS, Consumers.UNKNOWN, ()], ids=["consumers", "marked", "renumbered"])
@pytest.mark.parametrize("backend", ["directory", "shared"])
def test_every_ledger_agrees_with_the_table(request, tmp_path, monkeypatch, backend, kinds):
    location = request.getfixturevalue("shared").url if backend == "shared" else tmp_path / "store"
    with (
        jjq.open(location, maintenance=False) as store,
        contextlib.ExitStack() as brokers,
        contextlib.ExitStack() as stack,
        ThreadPoolExecutor(1) as pool,
    ):

        def start(urls):
            names = "flight", "http", "kafka", "nsq"
            ports = [f"--{name}-port={port_of(urls[name]) if name in urls else free_port()}" for name in names]
            through = [sys.executable, "-c", QUICK_EXPIRY + DIES_ON_REQUEST]
            return brokers.enter_context(
                serving(tmp_path / "store", "--store", location, *ports, through=through, REQUESTS=str(tmp_path))
            )

        def ledgers(clients, names):
            stack.enter_context(clients)
            for name in names:
                stack.callback((ledger := Ledger(clients, name)).stop)
                yield ledger

        def write(count):
            for ledger in writers:
                goal = len(ledger.rows) + count
                ledger.work_until(lambda rows, goal=goal: len(rows) >= goal)

        def finish(group):
            with contextlib.suppress(AssertionError):  # the next assertions show the cause
                wait_until(lambda: errors(faultless) or all(ledger.is_idle() for ledger in group))
            assert errors(faultless) == {}
            assert {ledger.kind: ledger.errors[-2:] for ledger in group if not ledger.is_idle()} == {}

        def write_across_swap():
            """Each writer's first row must be carried under the lock, and the others compete with the swap."""
            write(1)
            finish(writers)
            for ledger in consumers:  # the last row of `check` ends their polling
                ledger.work_until({("check", len(checks))}.issubset)
            write(3)

        def prepare_and_write(handover):
            prepare(handover)
            write_across_swap()

        def correct_in_broker(name, n):
            with jjq.connect(broker.flight, retry_s=0) as remote:
                done, gate = pool.submit(correct, remote, name, n), tmp_path / "prepared"
                wait_until(lambda: gate.exists() or done.done())
                try:
                    write_across_swap()
                finally:
                    gate.unlink(missing_ok=True)
                done.result()

        def check():
            finish(writers)
            write(1)
            finish(writers)
            topic.push({"writer": "check", "n": len(checks)})
            checks.append(("check", len(checks)))
            acknowledged = {*checks, *(row for ledger in writers for row in ledger.rows)}
            wait_until(lambda: {row for row in acknowledged if row[0] == "pipe"} <= stored(store).keys())
            rows, new = stored(store), {("corrected", n) for n in corrected}
            old = {("old", n) for n in range(8) if n not in corrected}
            appended = acknowledged | {row for ledger in writers for row in ledger.in_doubt if row in rows}
            assert (rows.keys() ^ {*appended, *new, *old}, repeated(rows)) == (set(), [])
            expected = {ledger: appended if ledger.kind == "stream" else appended | new for ledger in consumers}
            for ledger in consumers:
                ledger.work_until(expected[ledger].issubset)
            finish(consumers)
            for ledger in consumers:
                assert set(ledger.rows) == expected[ledger], ledger.kind
                assert ledger not in faultless or repeated(ledger.rows) == [], ledger.kind
            return rows

        topic, source = store.create_topic("t", schema=SCHEMA, partitions=2), store.create_topic("source")
        for n in range(8):
            topic.push({"writer": "old", "n": n}, partition=n % 2)
            source.push("{}", key=f"old {n}")
        store.create_pipe("source", "t", start="latest")
        broker = start({})
        consumers = list(ledgers(consuming := Consumers(store, broker.ready), kinds))
        lagging = consuming.lagging(1) if kinds else {}  # between the rows that are corrected
        writer_kinds = [kind for kind in Writers.KINDS if kinds == Consumers.KINDS or kind != "dead"]
        writers = list(ledgers(writing := Writers(store, broker.ready), writer_kinds))
        faultless, corrected, checks, prepare = [*writers, *consumers], [], [], Handover.prepare
        check()
        with monkeypatch.context() as patch:
            patch.setattr(Handover, "prepare", prepare_and_write)
            correct(store, "t", 0)
        corrected.append(0)
        check()
        correct_in_broker("t", 1)
        corrected.append(1)
        check()
        correct_in_broker("source", 1)
        check()

        faultless = [ledger for ledger in faultless if ledger.kind in Writers.RESENDING + Consumers.DIRECT]
        if backend == "directory":  # staged files from the other writers leave the outcome of a resent push unknown
            faultless = [ledger for ledger in faultless if ledger.kind not in ("remote", "producer")]
        writing.may_lose_stages = backend == "directory"
        kills = [*(("t", step) for step in STEPS), ("source", "commit" if kinds else "report")]
        for n, (name, step) in enumerate(kills, 2):
            (tmp_path / step).touch()
            old_id = store.topic(name).id
            with pytest.raises(jjq.BrokerUnavailable):
                correct_in_broker(name, n)
            broker.process.wait()
            try:
                assert (store.topic(name).id != old_id) == STEPS[step]
                if not STEPS[step]:  # clients then resend their requests across a swap
                    correct(store, name, n)
            finally:  # without a broker, closing the clients takes minutes
                broker = start(broker.ready)
            corrected += [n] * (name == "t")
            rows = check()

        for kind, read in lagging.items():
            skipped = {row for row in rows if row[0] != "corrected" or kind != "stream"}
            wait_until(lambda read=read, skipped=skipped: not take(skipped, read()))
        assert sum(bounds.start for bounds in store.topic("t").offsets()) == len(corrected)
        assert_intact(store)
        offsets = [(bounds.start, bounds.end) for bounds in store.topic("t").offsets()]
    if backend == "directory":
        with rebuild(location) as store:
            assert stored(store) == rows
            assert [(bounds.start, bounds.end) for bounds in store.topic("t").offsets()] == offsets
