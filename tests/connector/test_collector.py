"""Freezing long-lived objects so that the garbage collector in Spark's Python workers skips them."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from pyspark.sql.types import LongType, StructType

import jjq
from tests.support.writers import sink

pytestmark = pytest.mark.slow

CODE = """
import gc, sys
from importlib.machinery import ModuleSpec
sys.modules["__main__"].__spec__ = ModuleSpec(sys.argv[1], None)
from pyspark_jjq.stores import open_store
open_store(sys.argv[2]).close()
print(gc.get_freeze_count())
"""


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("main", "spares"), [("pyspark.daemon", True), ("a_users_script", False)])
def test_objects_are_frozen_only_in_spark_workers(tmp_path: Path, main: str, spares: bool) -> None:
    jjq.open(tmp_path / "store").close()
    done = subprocess.run(
        [sys.executable, "-c", CODE, main, str(tmp_path / "store")], capture_output=True, text=True, check=True
    )
    assert (int(done.stdout) > 10_000) is spares


SMALL_TASK = """
import gc, pickle, sys
from importlib.machinery import ModuleSpec
import pyarrow
from tests.support.writers import run_task
sys.modules["__main__"].__spec__ = ModuleSpec("pyspark.daemon", None)
run_task(pickle.load(sys.stdin.buffer), [pyarrow.record_batch({"id": [1]})], 0, {})
print(gc.get_freeze_count())
"""


def test_a_task_that_opens_no_store_also_freezes_objects(tmp_path: Path) -> None:
    writer = sink({"path": tmp_path / "store"}).streamWriter(StructType().add("id", LongType()), False)
    root = Path(__file__).parents[2]
    assert (
        int(subprocess.check_output([sys.executable, "-c", SMALL_TASK], input=pickle.dumps(writer), cwd=root)) > 10_000
    )
