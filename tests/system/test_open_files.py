"""The number of topics and partitions is not bounded by the limit on open files."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.brokers import serving

pytestmark = pytest.mark.slow

WORKLOADS = Path(__file__).with_name("open_file_workloads.py")
SIZES = [
    ("partitions", 96, 96),
    ("topics", 96, 96),
    pytest.param("partitions", 1024, 1024, marks=[pytest.mark.exhaustive, pytest.mark.timeout(1800)]),
    pytest.param("topics", 10_000, 1024, marks=[pytest.mark.exhaustive, pytest.mark.timeout(1800)]),
]


def limited(limit):
    return ["sh", "-c", f'ulimit -n {limit} && exec "$@"', "sh"]


def run(workload, target, count, limit):
    command = [*limited(limit), sys.executable, "-P", WORKLOADS, workload, target, str(count)]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("workload", "count", "limit"), [*SIZES, ("consumers", 64, 64), ("stores", 48, 128)])
def test_embedded(tmp_path, workload, count, limit):
    result = run(workload, tmp_path / "store", count, limit)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(("workload", "count", "limit"), SIZES)
@pytest.mark.sampled(1)
def test_broker(tmp_path, workload, count, limit):
    with serving(tmp_path / "store", through=limited(limit)) as broker:
        result = run(workload, broker.flight, count, limit)
        assert result.returncode == 0, result.stderr
        assert "Too many open files" not in broker.log_path.read_text()


@pytest.mark.exhaustive
def test_pools_leave_room_for_the_descriptors_of_an_idle_broker(tmp_path):
    with serving(tmp_path / "store", through=limited(72)) as broker:
        result = run("partitions", broker.flight, 32, 96)
        assert result.returncode == 0, result.stderr
