"""Repeats the tests of format("jjq") as a plain Python source. The shared session runs them through the adapter."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.adapter import ADAPTER_VARIABLE, LONG_FILES
from tests.support.tiers import by_tier

FURTHER_FILES = ("every_version", "async_progress", *LONG_FILES)


def passes(name, monkeypatch, *options):
    monkeypatch.setenv(ADAPTER_VARIABLE, "false")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        *options,
        Path(__file__).with_name(f"test_{name}.py"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, " passed" in done.stdout) == (0, True), done.stdout[-5000:]


@pytest.mark.timeout(900)
def test_keyed_reads_pass(monkeypatch):
    passes("keyed_reads", monkeypatch, *by_tier(default=[], full=["--all"]))


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", FURTHER_FILES)
def test_a_further_file_passes(name, monkeypatch):
    passes(name, monkeypatch, "--all")
