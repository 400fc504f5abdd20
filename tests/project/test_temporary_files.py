"""The files of finished tests do not fill the memory."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import MEMORY

SUITE = """
import pytest

directories = []

@pytest.fixture
def reader():
    yield
    assert (directories[-1] / "store" / "data").read_text() == "rows"

@pytest.mark.parametrize("number", range(3))
def test_whose_cases_share_the_name_of_a_directory(reader, tmp_path, number):
    assert tmp_path not in directories
    assert [list(directory.iterdir()) for directory in directories] == [[]] * number
    directories.append(tmp_path)
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "data").write_text("rows")
"""


@pytest.mark.slow
def test_a_directory_is_emptied_after_all_fixtures_and_never_reused(tmp_path):
    if not tmp_path.is_relative_to(MEMORY):
        pytest.skip("the temporary files are on disk")
    (tmp_path / "test_suite.py").write_text(SUITE)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    plugins = ["-p", "tests.support.tiers", "-p", "tests.conftest"]
    command = [sys.executable, "-m", "pytest", *plugins, "-q", f"--basetemp={tmp_path / 'base'}"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, text=True, capture_output=True, check=False)
    assert result.returncode == pytest.ExitCode.OK, result.stdout + result.stderr
