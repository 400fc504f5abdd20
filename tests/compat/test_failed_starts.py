"""A query that failed in its first micro-batch under a release is still reported, and continues from its start."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_17
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_17))
QUERIES = ("earliest", "default_start")


def list_readers(directory):
    with jjq.open(directory / "store", maintenance=False) as store:
        return store.stats()["readers"]


def read_numbers(directory):
    assert_intact(directory / "store")
    with jjq.open(directory / "store", maintenance=False) as store:
        return sorted(store.topic("sink").read().read_all()["number"].to_pylist())


def planned_numbers(release, query):
    """Without starting options, a query of 0.17.0 began at the latest record."""
    return [8, 9] if (release, query) == (V0_17, "default_start") else list(range(10))


@pytest.mark.parametrize("query", QUERIES)
def test_failed_start_is_listed_until_it_is_retired(release, tmp_path, query):
    directory = release.unpack("failed_start_checkpoints", tmp_path) / query
    (reader,) = list_readers(directory)
    assert (reader["name"], reader["lag"]) == ("copy", len(planned_numbers(release, query)))
    assert "failed" in [problem["code"] for problem in reader["problems"]]  # it is also behind, once the fixture is old
    with jjq.open(directory / "store", maintenance=False) as store:
        assert store.retire_job(reader["id"])
    assert list_readers(directory) == []


@pytest.mark.spark
@pytest.mark.parametrize("query", QUERIES)
def test_restart_keeps_the_planned_start_and_clears_the_failure(registered_spark, release, tmp_path, query):
    directory = release.unpack("failed_start_checkpoints", tmp_path) / query
    registered_spark.run(query, directory)
    assert read_numbers(directory) == planned_numbers(release, query)
    assert [(reader["lag"], reader["problems"]) for reader in list_readers(directory)] == [(0, [])]
