"""Finds the benchmarks without importing them into the process that measures.

Imported modules add to a process's memory and garbage collections, and a release cannot import them all. Each side
therefore imports only those that it runs.
"""

import functools
import importlib
import json
import subprocess
import sys

from tests.bench import MODULES, Benchmark
from tests.bench.results import ROOT
from tests.bench.run import Run
from tests.bench.table import Row

# The processes of these modules would not import the chosen release.
OWN_IMPORT_PATH = ("kafka", "delta", "release", "services", "spark_start")


@functools.cache
def benchmarks(is_release: bool = False) -> dict[str, Benchmark]:
    """Return the benchmarks by name, in definition order. For a release, omit those that it cannot run."""
    command = [sys.executable, "-m", __name__, json.dumps(is_release)]
    modules_by_name = json.loads(subprocess.check_output(command, cwd=ROOT))
    return {name: functools.partial(_import_and_run, module, name) for name, module in modules_by_name.items()}


def _import_and_run(module: str, name: str, run: Run) -> list[Row]:
    return importlib.import_module(f"tests.bench.{module}").BENCHMARKS[name](run)


def _find_modules(is_release: bool) -> dict[str, str]:
    modules_by_name: dict[str, str] = {}
    for module in MODULES:
        if is_release and module.startswith(OWN_IMPORT_PATH):
            continue
        try:
            modules_by_name |= dict.fromkeys(importlib.import_module(f"tests.bench.{module}").BENCHMARKS, module)
        except ImportError:
            if not is_release:
                raise
    return modules_by_name


if __name__ == "__main__":
    print(json.dumps(_find_modules(json.loads(sys.argv[1]))))
