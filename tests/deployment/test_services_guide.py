"""Run the programs of the guide to services through a deployment and a broker's restart."""

import contextlib
import itertools
import os
import re
import signal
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
from tests.support.examples import blocks, python_blocks
from tests.support.newcomers import Newcomer
from tests.support.ports import free_port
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


def save_programs(folder):
    for block in python_blocks(GUIDE):
        (folder / block.code.splitlines()[0].removeprefix("# ")).write_text(block.code)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.slow
def test_the_guides_commands_bill_an_order_with_only_its_installs(tmp_path):
    user, log = Newcomer(tmp_path), tmp_path / "log"
    user.install_for(GUIDE.parents[1] / "quickstart.md")
    user.install_for(GUIDE)
    save_programs(user.folder)
    flight, web = free_port(), free_port()
    variables = user.variables | {
        "JJQ_FLIGHT_PORT": str(flight),
        "JJQ_HTTP_PORT": "0",
        "GUNICORN_CMD_ARGS": f"--bind 127.0.0.1:{web}",
        "HOME": str(tmp_path),
    }
    settings = user.folder / "orders.py"
    settings.write_text(settings.read_text().replace(":4750", f":{flight}"))
    _, broker, app, worker, order = (line for block in blocks(GUIDE, "text") for line in block.code.splitlines())
    with log.open("w") as output, contextlib.ExitStack() as stack:

        def start(command, is_ready):
            process = subprocess.Popen(command.split(), cwd=user.folder, env=variables, stdout=output, process_group=0)
            stack.enter_context(process)
            stack.callback(os.killpg, process.pid, signal.SIGKILL)
            wait_until(lambda: process.poll() is not None or is_ready())
            assert process.poll() is None

        start(broker, log.read_text)
        start(app, lambda: is_listening(web))
        user.run("sh", "-c", order.replace(":8000", f":{web}"))
        start(worker, lambda: "charged" in log.read_text())
        wait_until(lambda: log.read_text().splitlines()[1:] == ["charged order 1"])


@pytest.mark.slow
def test_no_order_is_lost_in_a_deployment_or_a_restart(tmp_path):
    save_programs(tmp_path)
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
            variables = environment(JJQ_BROKER=broker.flight, HOME=str(tmp_path), PYTHONWARNINGS="ignore")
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
