"""`python -m tests` terminates and combines the results of its pytest runs."""

import re
from pathlib import Path

import pytest

from tests.__main__ import run

pytestmark = pytest.mark.slow

GOOD = """
import pytest

def test_one(): pass
def test_two(): pass
def test_three(): pytest.skip("not here")
"""
BAD = """
import pytest

@pytest.fixture
def broken(): raise ValueError

def test_one(): pass
def test_two(): assert False, "this one"
def test_three(broken): pass
"""
ENDLESS = """
import threading

def test_one(): threading.Thread(target=threading.Event().wait).start()
"""
DYING = """
import os

def test_one(): os._exit(0)
"""


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # these tests need no plugins


@pytest.mark.parametrize(
    ("files", "line"),
    [
        ([GOOD, BAD, GOOD], "2 failed, 5 passed, 2 skipped"),
        ([DYING], "1 failed"),
        (["import nothing_like_it"], "2 failed"),
    ],
    ids=["bad", "dying", "broken"],
)
def test_results_are_summed(tmp_path: Path, capfd: pytest.CaptureFixture[str], files: list[str], line: str) -> None:
    for number, text in enumerate(files):
        (tmp_path / f"test_{number}.py").write_text(text)
    assert not run(str(tmp_path))
    said = capfd.readouterr().out
    assert re.fullmatch(rf"=== {line} in [0-9.]+s ===", said.splitlines()[-1])
    assert ("this one" in said) == (BAD in files)


def test_hung_run_is_aborted_and_counts_as_failed(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "test_endless.py").write_text(ENDLESS)
    assert not run(str(tmp_path), last_s=1.0)  # an existing report may still be incomplete
    said = capfd.readouterr()
    # With such a short timeout, the other run may be aborted too.
    assert re.fullmatch("=== [12] failed, 1 passed in .*s ===", said.out.splitlines()[-1])
    assert "timed out; aborting it" in said.err
    assert "Fatal Python error: Aborted" in said.out + said.err


def test_each_test_runs_exactly_once_across_runs(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    seen = tmp_path / "seen"
    seen.mkdir()
    for number in range(4):
        text = f"""
import os, pathlib, pytest

@pytest.fixture(scope="module")
def made():
    yield pathlib.Path({str(seen)!r})

@pytest.mark.parametrize("i", range(25))
def test_one(made, i): (made / f"{number} {{i}} {{os.getpid()}}").touch(exist_ok=False)
"""
        (tmp_path / f"test_{number}.py").write_text(text)
    assert run(str(tmp_path), processes=3)
    assert re.fullmatch("=== 100 passed in .*s ===", capfd.readouterr().out.splitlines()[-1])
    ran = [path.name.split() for path in seen.iterdir()]
    assert sorted((int(number), int(i)) for number, i, _ in ran) == [(n, i) for n in range(4) for i in range(25)]
