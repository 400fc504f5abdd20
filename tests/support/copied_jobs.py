"""Imports the last release's example jobs beside the current jjq, as a user who has copied them does."""

import contextlib
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from tests.compat.harness import LATEST


@contextlib.contextmanager
def copied_jobs(directory: Path) -> Iterator[dict[str, ModuleType]]:
    """Yield the modules of the release's `spark_jobs` by name. They replace the current ones meanwhile."""
    with LATEST.needing_git():
        LATEST.extract(directory, "spark_jobs")
    folder = directory / "spark_jobs"
    current_modules = _unload_jobs()
    package = ModuleType("spark_jobs")
    package.__path__ = [str(folder)]
    sys.modules["spark_jobs"] = package
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(directory)  # also undoes the jobs' own changes to the path
            yield {path.stem: importlib.import_module(f"spark_jobs.{path.stem}") for path in folder.glob("*.py")}
    finally:
        _unload_jobs()
        sys.modules.update(current_modules)


def _unload_jobs() -> dict[str, ModuleType]:
    names = [name for name in sys.modules if name.partition(".")[0] == "spark_jobs"]
    return {name: sys.modules.pop(name) for name in names}
