"""The dead letters that a release has revived by their offsets are not revived again."""

import json

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_15, run_cli
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_15))


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        return release.restore("revived_shared_store", tmp_path, *servers)
    return release.unpack("revived_store", tmp_path) / "store"


def finish_jobs(channel):
    numbers = []
    while deliveries := channel.receive(10):
        for delivery in deliveries:
            numbers.append(delivery.record.value["number"])
            delivery.ack()
    return sorted(numbers)


def test_later_revivals_skip_the_chosen_dead_letters(location):
    with jjq.open(location, maintenance=False) as store, store.channel("jobs", "workers") as channel:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        assert finish_jobs(channel) == [14]
        assert channel.revive([0, 2, 3]) == 1
        assert finish_jobs(channel) == [13]
        assert channel.revive() == 2
        assert finish_jobs(channel) == [11, 15]
        assert channel.revive() == 0
    assert_intact(location)


def test_chosen_dead_letters_are_skipped_after_a_correction_moves_them(release, tmp_path):
    path = release.unpack("revived_store", tmp_path) / "store"
    with jjq.open(path, maintenance=False) as store, store.channel("jobs", "workers") as channel:
        assert finish_jobs(channel) == [14]
        store.delete_rows("failed", "number = 13")
        assert channel.revive() == 2
        assert finish_jobs(channel) == [11, 15]
    assert_intact(path)


def test_command_revives_only_the_offsets_that_are_still_dead(release, tmp_path):
    path = release.unpack("revived_store", tmp_path) / "store"
    result = run_cli(["channel", "revive", "jobs", "workers", "--offsets", "2,5", "--store", str(path), "--json"])
    assert result.code == 0, result.stderr
    assert json.loads(result.stdout)["revived"] == 1
    with jjq.open(path, maintenance=False) as store, store.channel("jobs", "workers") as channel:
        assert finish_jobs(channel) == [14, 15]
