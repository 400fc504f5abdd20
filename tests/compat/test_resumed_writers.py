"""A release's resumed writer continues, with or without its checkpoint, and keeps its dead letters."""

import json
import shutil

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_13
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_13))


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
def test_writer_continues_once_and_its_first_query_stays_fenced(plain_spark, release, tmp_path):
    with_checkpoint = release.unpack("resumed_checkpoint", tmp_path / "kept")
    without_checkpoint = release.unpack("resumed_checkpoint", tmp_path / "lost")
    shutil.rmtree(without_checkpoint / "checkpoint")

    assert "WriterConflict" in plain_spark.run("fenced", with_checkpoint)
    for directory in (with_checkpoint, without_checkpoint):
        plain_spark.run("resumable", directory)
        with jjq.open(directory / "store", maintenance=False) as store:
            assert written_numbers(store) == [1, 2, 4, 5, 7, 8, 10]
            assert rejected_numbers(store) == [0, 3, 6, 9]
