"""Run the programs of the guide to services through a deployment and a broker's restart."""

import contextlib
import itertools
import re
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

import jjq
from tests.support.brokers import environment, serving
from tests.support.examples import python_blocks
from tests.support.shared import wait_until

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/services.md"
DECLINED, FLAKY = 3, 5
PAYMENTS = f"""
import asyncio, os, pathlib, time

class CardDeclined(Exception):
    pass

def charge(order, idempotency_key):
    time.sleep(0.05)
    if order.id == {DECLINED}:
        raise CardDeclined("no funds")
    if order.id == {FLAKY} and not os.path.exists("failed"):
        pathlib.Path("failed").touch()
        raise ConnectionError
    with open("charges", "a") as charges:
        charges.write(f"{{idempotency_key}} {{order.labels['shop']}} {{os.getpid()}}\\n")

async def charge_async(order, idempotency_key):
    await asyncio.to_thread(charge, order, idempotency_key)
"""


@pytest.mark.slow
def test_no_order_is_lost_in_a_deployment_or_a_restart(tmp_path):
    for block in python_blocks(GUIDE):
        (tmp_path / block.code.splitlines()[0].removeprefix("# ")).write_text(block.code)
    (tmp_path / "payments.py").write_text(PAYMENTS)
    (tmp_path / "charges").touch()
    accepted, done = [], threading.Event()

    def charges():
        lines = (tmp_path / "charges").read_text().splitlines()
        return [(int(number), shop, int(pid)) for number, shop, pid in map(str.split, lines)]

    def wait_for_charges_by(process):
        before = len(charges())
        wait_until(lambda: process.poll() is not None or any(pid == process.pid for *_, pid in charges()[before:]))
        assert process.poll() is None

    with contextlib.ExitStack() as stack:
        broker = stack.enter_context(serving(tmp_path / "store"))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def start(*arguments):
            variables = environment(JJQ_URL=broker.flight, HOME=str(tmp_path), PYTHONWARNINGS="ignore")
            command = [sys.executable, *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, env=variables, pass_fds=[listener.fileno()])
            stack.callback(lambda: (process.terminate(), process.wait()))
            return process

        def order():
            url = f"http://127.0.0.1:{listener.getsockname()[1]}/orders"
            with httpx.Client(timeout=60, trust_env=False) as client:
                for number in itertools.takewhile(lambda _: not done.wait(0.02), itertools.count()):
                    body = {"id": number, "cents": 100, "labels": {"shop": "oslo"}}
                    while (status := client.post(url, json=body).status_code) == 503:
                        pass
                    assert status == 202
                    accepted.append(number)

        gunicorn = re.search(r"^gunicorn .*", GUIDE.read_text(), re.MULTILINE)[0].split()
        start("-m", *gunicorn, "--bind", f"fd://{listener.fileno()}")
        ordering = stack.enter_context(ThreadPoolExecutor(1)).submit(order)
        stack.callback(done.set)
        wait_for_charges_by(old := start("worker.py"))
        wait_for_charges_by(new := start("async_worker.py"))
        old.terminate()
        assert old.wait() == 0
        wait_until(lambda: FLAKY in [number for number, *_ in charges()])
        with jjq.connect(broker.flight) as store:
            wait_until(lambda: store.channel("orders", "billing").counts().dead)
        before_restart = [number for number, *_ in charges()]
        assert len(before_restart) == len(set(before_restart))

        broker.kill()
        stack.enter_context(serving(tmp_path / "store", "--flight-port", str(broker.port)))
        count = len(accepted)
        wait_until(lambda: ordering.done() or len(accepted) > count + 10)
        wait_for_charges_by(new)
        done.set()
        ordering.result()
        with jjq.connect(broker.flight) as store:
            channel = store.channel("orders", "billing")
            wait_until(lambda: channel.counts().acked + channel.counts().dead >= len(accepted))
            new.terminate()
            assert new.wait() == 0
            assert {each[:2] for each in charges()} == {(number, "oslo") for number in accepted if number != DECLINED}
            (letter,) = store.create_subscriber(channel.dead_letter).poll()
            assert (letter.value["id"], dict(letter.headers)["jjq-dead-reason"]) == (DECLINED, b"no funds")
