"""Maintenance reports its failures, and neither verification nor repair takes a lack of resources for damage."""

import errno
import os
import tempfile
from types import SimpleNamespace
from unittest import mock

import pytest

import jjq
from jjq import recovery
from jjq.base.activity import MAINTENANCE
from jjq.directory.segments import PartitionFiles
from jjq.engine.maintenance import failed_builds, scheduler
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.maintenance.snapshots import SnapshotMaintenance
from jjq.server import settings
from tests.support.maintenance import VALUES, needs_sealing, needs_snapshot
from tests.support.shared import values, wait_until


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def test_an_outage_is_logged_once_and_counted_each_time(store, monkeypatch, caplog):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.01)
    monkeypatch.setattr(store.context, "release_deleted", mock.Mock(side_effect=jjq.StoreError("refused login")))
    before = MAINTENANCE.totals["errors"]
    store.begin_maintenance()
    wait_until(lambda: MAINTENANCE.totals["errors"] >= before + 3 and store.context.release_deleted.call_count >= 3)
    assert [record.levelname for record in caplog.records if "refused login" in record.message] == ["WARNING"]


def test_a_failing_snapshot_backs_off_and_stays_in_the_report(store, monkeypatch):
    needs_snapshot(store, "t")
    failures, attempts = failed_builds.FailedBuilds(), []
    monkeypatch.setattr(failed_builds, "time", SimpleNamespace(monotonic=lambda: now))
    with mock.patch.object(SnapshotMaintenance, "build_caches", side_effect=jjq.StoreError("no space")) as build:
        for now in range(0, 80, 10):
            with Maintenance(store.context, failed_builds=failures) as work:
                work.run(thorough=False)
            assert len(work.report.errors) == 1
            attempts += [now] * (build.call_count - len(attempts))
    assert attempts == [0, 20, 60]
    assert store.maintain().snapshots == 1


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("owner", "method", "number"),
    [
        (tempfile.SpooledTemporaryFile, "write", errno.ENOSPC),
        (tempfile.SpooledTemporaryFile, "write", errno.ENOENT),  # no usable temporary directory
        (PartitionFiles, "check_archived", errno.ENOMEM),
        (PartitionFiles, "check_active", errno.EMFILE),
    ],
)
def test_a_shortage_is_an_error_and_changes_nothing(store, tmp_path, owner, method, number):
    store.set_cold_store((tmp_path / "bucket").as_uri())
    needs_sealing(store, "t")
    assert store.maintain().archived
    store.close()
    for command in (recovery.verify, recovery.repair):
        failing = mock.patch.object(owner, method, side_effect=OSError(number, os.strerror(number)))
        with failing, pytest.raises(jjq.StoreError) as caught:
            command(store.location)
        assert caught.value.details["errno"] == number
    with jjq.open(store.location, maintenance=False) as reopened:
        assert (values(reopened.topic("t")), reopened.verify().ok) == (VALUES, True)


def test_the_environment_is_checked_at_the_start(tmp_path, monkeypatch):
    assert settings.from_environment({"JJQ_DISK_CACHE_BYTES": "512MB", "JJQ_REGISTRY_CERT": "client.pem"}) == {}
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "lots")
    for start in (lambda: settings.load({}), lambda: jjq.open(tmp_path)):
        with pytest.raises(jjq.InvalidArgument, match="JJQ_DISK_CACHE_BYTES"):
            start()
