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
CONNECT_SUITE = """
import fcntl

import pytest
from tests.support import workers

workers.CONNECT_LOCK = workers.Path(__file__)  # the real one may be held by another test

def is_locked():
    with open(__file__) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False

@pytest.mark.connect
def test_connect(): assert is_locked()
def test_other(): assert not is_locked()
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


def test_a_test_of_spark_connect_excludes_others_while_it_runs(tmp_path: Path) -> None:
    (tmp_path / "test_suite.py").write_text(CONNECT_SUITE)
    command = [sys.executable, "-m", "pytest", "-ptests.support.workers"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)
    assert " 2 passed" in done.stdout, done.stdout + done.stderr
