"""Maintenance beside version 0.6.0, which has one lock for the whole store and knows no claims."""

import json
import subprocess
import sys

import pytest

from tests.compat.harness import V0_6
from tests.support.maintenance import VALUES, needs_sealing, needs_snapshot, paused, rolled
from tests.support.shared import local_shared, values

pytestmark = pytest.mark.slow

MAINTAIN = """
import json, sys, jjq
from jjq.engine.maintenance.compactor import Compactor
from jjq.postgres.sink import Bucket
assert not hasattr(Compactor, "_share")
if sys.argv[2] == "clean":
    Compactor.compact = lambda *_: []
elif sys.argv[2] == "pause":
    upload = Bucket.upload
    Bucket.upload = lambda *given: (upload(*given), print("uploaded", flush=True), input())
with jjq.open(sys.argv[1], maintenance=False) as store:
    print(json.dumps(store.maintain(grace_us=0).to_dict()))
"""


@pytest.fixture
def shared(shared_database, tmp_path):
    with local_shared(shared_database, tmp_path / "data") as created:
        yield created


def old_run(shared, mode="all"):
    report = json.loads(V0_6.python("-c", MAINTAIN, shared.url, mode))
    assert report["errors"] == []
    return report


@pytest.mark.parametrize(("mode", "outputs"), [("clean", (0, 1)), ("all", (1, 0))])
@pytest.mark.rotated(V0_6)
def test_old_cleanup_keeps_unfinished_output_and_only_one_swap_succeeds(shared, mode, outputs):
    store = shared.open()
    topic = needs_sealing(store, "t")
    with paused(store) as running:
        old = old_run(shared, mode)
    assert (old["busy"], old["removed"], running.result().errors) == (False, 0, [])
    assert (old["compacted_into"], running.result().compacted_into) == outputs
    assert (values(topic), store.verify().problems) == (VALUES, [])


@pytest.mark.rotated(V0_6)
def test_old_maintenance_waits_for_a_snapshot(shared):
    store = shared.open()
    needs_snapshot(store, "t")
    with paused(store) as running:
        assert old_run(shared)["busy"]
    assert (running.result().snapshots, store.verify().problems) == (1, [])


@pytest.mark.rotated(V0_6)
def test_records_move_while_the_old_version_builds_a_snapshot(shared):
    store, command = shared.open(), [sys.executable, "-c", MAINTAIN, shared.url, "pause"]
    needs_snapshot(store, "users")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=V0_6.environment()) as old:
        assert old.stdout.readline() == b"uploaded\n"
        topic = needs_sealing(store, "clicks")
        report = store.maintain(grace_us=0)
        assert (report.busy, report.errors, report.snapshots, rolled(topic)) == (True, [], 0, 0)
        assert json.loads(old.communicate(b"\n")[0])["snapshots"] == 1
    assert (values(topic), store.verify().problems) == (VALUES, [])
