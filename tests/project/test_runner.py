"""`python -m tests` reports failures as they happen, and can repeat only those."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SUITE = """
import os

def test_prints_a_surrogate(): import logging; logging.error("\\udc80")
def test_fails(): assert False, "this one"
def test_dies(): os._exit(0)
"""


def test_failures_are_printed_before_the_summary_and_can_be_repeated(tmp_path: Path) -> None:
    def run(*arguments: str) -> str:
        command = [sys.executable, "-m", "tests", "-ptests.support.tiers", "-ptests.support.workers", *arguments]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)
        assert done.returncode == 1, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "test_suite.py").write_text(SUITE)
    progress, _, summary = run("--processes=2").partition("= FAILURES =")
    assert "this one" in progress
    assert " 2 failed, 1 passed in " in summary
    assert " 2 failed in " in run("--processes=2", "--lf")
