"""The options of `jjq maintain`."""

import contextlib
import json
import socket
import time
from types import SimpleNamespace

import httpx
import pytest

import jjq
from jjq.cli import main
from jjq.engine.maintenance import scheduler
from jjq.server import maintainer
from tests.support.maintenance import needs_sealing, needs_snapshot
from tests.support.shared import wait_until

pytestmark = pytest.mark.embedded


@pytest.mark.slow
def test_replaced_files_stay_for_the_given_grace_period(cli):
    with jjq.open(cli.store, maintenance=False) as store:
        needs_sealing(store, "t")
    first = cli.json("maintain", "--grace", "4min")
    assert (first["compacted"] > 0, first["removed"]) == (True, 0)
    assert cli.json("maintain", "--grace", "0")["removed"] >= first["compacted"]


@pytest.mark.parametrize(
    "options", ["--grace soon", "--grace=-1s", "-f --grace 0", "--metrics-port 0", "-f --metrics-port 65536"]
)
def test_invalid_options_are_refused(cli, options):
    cli.error("maintain", *options.split(), code=2)


@pytest.mark.slow
def test_service_refuses_a_port_in_use(cli):
    with socket.create_server(("127.0.0.1", 0)) as used:
        assert "--metrics-port" in cli.error("maintain", "-f", "--metrics-port", used.getsockname()[1], code=2)


@pytest.mark.slow
def test_service_maintains_and_serves_metrics_until_it_is_stopped(cli):
    with (
        jjq.open(cli.store, maintenance=False) as store,
        cli.start("maintain", "--follow", "--metrics-port", "0", "--json") as service,
    ):
        try:
            url = json.loads(service.stdout.readline())["metrics"]
            needs_snapshot(store, "t")
            wait_until(lambda: len(store.context.catalog.snapshots.all()) and scheduler.last_run(store.context))
            with httpx.Client(trust_env=False, timeout=60) as client:
                wait_until(lambda: "jjq_snapshot_builds_total 1.0" in client.get(url).text)
            assert store.stats()["maintenance"]["pid"] == service.pid
        finally:
            service.terminate()
        assert (service.communicate()[1], service.returncode) == (b"", 0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_service_fails_if_its_thread_dies(tmp_path, monkeypatch):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.01)
    monkeypatch.setattr(scheduler.MaintenanceScheduler, "run_if_due", lambda *_: 1 / 0)
    with jjq.open(tmp_path / "store", maintenance=False) as store, pytest.raises(jjq.JjqError):
        maintainer.run(store)


def test_a_run_with_a_grace_period_waits_for_another_process_or_fails(cli, monkeypatch, capsys):
    command = ["maintain", "--grace", "0", "--store", str(cli.store), "--json"]
    with jjq.open(cli.store, maintenance=False) as store, contextlib.ExitStack() as other:
        needs_sealing(store, "t")
        assert other.enter_context(store.context.coordinator.maintenance_lock())
        with monkeypatch.context() as patch:
            patch.setattr("jjq.cli.maintenance._BUSY_WAIT_S", 0)
            assert main(command) == 1
        clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: other.close())
        monkeypatch.setattr("jjq.cli.maintenance.time", clock)
        assert main(command) == 0
        assert json.loads(capsys.readouterr().out.splitlines()[-1])["removed"]
