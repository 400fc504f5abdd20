"""Lint, types and the fast tier pass on the newest Python. This test needs a package index."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support import programs
from tests.support.service_fixtures import required

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(3600)]

ROOT = Path(__file__).resolve().parents[2]
NEWEST = "3.15"


def copy_checkout(target: Path) -> None:
    """Copy the files that git does not ignore, with their uncommitted changes, and the history of the releases."""
    command = ["git", "-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in [".git", *subprocess.check_output(command, cwd=ROOT, text=True).split("\0")[:-1]]:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, target / name)
        elif (ROOT / name).exists():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)


def test_lint_types_and_the_fast_tier_pass() -> None:
    python = required(programs.find, f"python{NEWEST}")
    # These variables would tie the copy to this run's coverage, pytest options and Spark.
    ours = ("COVERAGE_", "PYTEST_", "SPARK_")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    # The tests' temporary directory may be in memory, and the environment takes 1.4 GB.
    programs.cache_directory().mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="checkout-", dir=programs.cache_directory()) as name:
        checkout = Path(name)
        copy_checkout(checkout)
        subprocess.run([python, "-m", "venv", checkout / ".venv"], env=environment, check=True)
        subprocess.run([checkout / "run", "test", "--fast"], env=environment, stdin=subprocess.DEVNULL, check=True)
        # `run` replaces an environment that does not work with one of another Python.
        version = subprocess.check_output([checkout / ".venv/bin/python", "--version"], text=True)
        assert version.startswith(f"Python {NEWEST}.")
