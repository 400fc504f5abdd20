"""A release's resumed writer continues, with or without its checkpoint, and keeps its dead letters."""

import json
import shutil

import pytest

import jjq
from tests.compat.harness import V0_13, run_python, since
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", since(V0_13), ids=str)


def written_numbers(store):
    return sorted(store.topic("sink").read().read_all()["number"].to_pylist())


def rejected_numbers(store):
    values = store.topic("dead").read().read_all()["value"].to_pylist()
    return sorted(json.loads(value)["number"] for value in values)


def test_writer_keeps_its_offsets_and_dead_letters(release, tmp_path):
    location = release.unpack("resumed_checkpoint", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as store:
        [writer] = store.writers()
        assert (writer.id, writer.last_batch) == ("copy", 2)
        assert (writer.query.dead_letter.name, writer.query.dead_letters) == ("dead", 3)
        assert [job["lag"] for job in store.stats()["jobs"]] == [3]
        assert written_numbers(store) == [1, 2, 4, 5, 7]
        assert rejected_numbers(store) == [0, 3, 6]
    assert_intact(location)


@pytest.mark.spark
@pytest.mark.usefixtures("tuned_spark")
@pytest.mark.sampled(1)
def test_writer_continues_once_and_its_first_query_stays_fenced(release, tmp_path):
    with_checkpoint = release.unpack("resumed_checkpoint", tmp_path / "kept")
    without_checkpoint = release.unpack("resumed_checkpoint", tmp_path / "lost")
    shutil.rmtree(without_checkpoint / "checkpoint")

    jobs = [f"fenced={with_checkpoint}", f"resumable={with_checkpoint}", f"resumable={without_checkpoint}"]
    output = run_python("-m", "tests.compat.probes.query", *jobs)

    assert "WriterConflict" in output
    for directory in (with_checkpoint, without_checkpoint):
        with jjq.open(directory / "store", maintenance=False) as store:
            assert written_numbers(store) == [1, 2, 4, 5, 7, 8, 10]
            assert rejected_numbers(store) == [0, 3, 6, 9]
