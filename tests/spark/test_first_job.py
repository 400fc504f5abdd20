"""A whole application on a machine with an empty cache."""

import os
import subprocess
import sys
import tempfile

import pytest

from tests.support.spark_programs import PROGRAMS, last_line, store

__all__ = ["store"]

LOGS_THREADS = """
import os, pathlib, signal, sys

def log(*_):
    name = pathlib.Path("/proc/self/comm").read_text().strip()
    print(name, "has", os.environ["OMP_NUM_THREADS"], sys.modules["pyarrow"].cpu_count(), file=sys.stderr)
    pathlib.Path(f"{os.getpid()}.logged").touch()

signal.signal(signal.SIGUSR1, log)
"""


@pytest.mark.timeout(600)
def test_a_first_job_compiles_in_its_driver_and_outlasts_its_temporary_files_and_host(store, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(LOGS_THREADS)
    paths = os.pathsep.join([str(tmp_path), str(PROGRAMS.parents[2]), os.environ.get("PYTHONPATH", "")])
    variables = os.environ | {"PYTHONPATH": paths, "XDG_CACHE_HOME": str(tmp_path), "SPARK_LOCAL_IP": "127.0.0.1"}
    variables.pop("OMP_NUM_THREADS", None)
    command = [sys.executable, PROGRAMS / "first_job.py", store.path]
    with tempfile.TemporaryDirectory() as short:
        done = subprocess.run(command, cwd=tmp_path, env=variables | {"TMPDIR": short}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-5000:]
    told = last_line(done.stdout)
    assert (told["delays"], told["kept its children"]) == ([4, 31, 40], True)
    assert "python:task has 3 3" in done.stderr
    assert f"python:driver has {told['cores']} {told['cores']}" in done.stderr
    assert "spark.stop()" in told["error"]
