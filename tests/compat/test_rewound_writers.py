"""A writer that a release has rewound writes the removed rows again."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_14
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_14))


def numbers(store):
    return sorted(store.topic("sink").table()["number"].to_pylist())


def test_writer_keeps_its_rewound_offsets(release, tmp_path):
    location = release.unpack("rewound_checkpoint", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as store:
        assert [(job["id"], job["lag"]) for job in store.stats()["jobs"]] == [("copy", 6)]
        assert numbers(store) == [1, 2]
    assert_intact(location)


@pytest.mark.spark
@pytest.mark.exhaustive
def test_only_a_new_checkpoint_continues(plain_spark, release, tmp_path):
    directory = release.unpack("rewound_checkpoint", tmp_path / "job")
    assert "WriterConflict" in plain_spark.run("fenced", directory)
    plain_spark.run("resumable", directory)
    with jjq.open(directory / "store", maintenance=False) as store:
        assert numbers(store) == [1, 2, 4, 5, 7, 8]
