"""The change feed equals Delta Lake's. The first run downloads that."""

import json
import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.bench.delta import delta_classes, delta_environment
from tests.bench.run import CACHE
from tests.support.spark_tuning import JVM

REMOVALS = ("delete", "update_preimage")
SPARK_VARIABLES = {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1", "SPARK_SUBMIT_OPTS": JVM}

pytestmark = [pytest.mark.exhaustive, pytest.mark.spark, pytest.mark.timeout(1800)]


def test_statements_give_delta_lake_s_changes_and_versions(tmp_path):
    environment = delta_environment(CACHE) | SPARK_VARIABLES
    command = [sys.executable, "-m", "tests.compat.delta_feeds"]
    assert subprocess.run(command, check=False, cwd=tmp_path, env=environment).returncode == 0


def changes_in(feed, versions):
    first, last = versions
    return Counter(tuple(change) for version, *change in feed if first <= version <= last)


def rank(version, change_type, corrections):
    """The appends between two corrections share a rank, because they are ordered only within each partition."""
    last_correction = max((correction for correction in corrections if correction <= version), default=-1)
    return last_correction, version > last_correction, change_type not in REMOVALS


@pytest.mark.parametrize("group", range(3))
@pytest.mark.parametrize("layout", ["plain", "partitioned"])
def test_random_statements_without_a_key_give_delta_lake_s_changes(request, tmp_path, layout, group):
    settings = json.dumps([layout, group, request.config.option.sample_seed])
    environment = delta_environment(CACHE) | SPARK_VARIABLES
    environment["PYTHONPATH"] += os.pathsep + str(delta_classes(CACHE))
    command = [sys.executable, "-m", "tests.compat.delta_keyless_feeds", settings]
    subprocess.run(command, check=True, cwd=tmp_path, env=environment)
    feeds = json.loads((tmp_path / "feeds.json").read_text())
    for step in feeds["steps"]:
        first, last = step["versions"]["jjq"]
        assert last <= first, step  # a statement writes at most one version
        delta_changes = changes_in(feeds["delta"], step["versions"]["delta"])
        assert changes_in(feeds["jjq"], (first, last)) == delta_changes, step
        assert Counter(tuple(change) for _, *change in step["read alone"]) == delta_changes, step
    assert len(feeds["jjq"]) == len(feeds["delta"])
    assert {"insert", "delete"} <= {change_type for *_, change_type in feeds["delta"]}
    corrections = {version for version, *_, change_type in feeds["jjq"] if change_type in REMOVALS}
    order = [rank(version, change_type, corrections) for version, *_, change_type in feeds["jjq"]]
    assert order == sorted(order)
