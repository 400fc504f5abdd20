"""The output of `./run setup`, with a fake pip."""

import os
import pty
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]

# Prints the output of pip 23 to 26, and logs its arguments.
PIP = """#!/usr/bin/env bash
case "$*" in
    *"-m pip"*) ;;
    "-m tests"*) [ "$FAILS" != tests ]; exit ;;
    *) exec "$REAL" "$@" ;;
esac
printf '%s\\n' "$*" >>"$ASKED"
case "$*" in *--quiet*) exit 0 ;; esac
echo "Collecting pytest==0.1 (from -r requirements.lock (line 1))"
echo "  Downloading pytest-0.1-py3-none-any.whl (1.2 MB)"
echo "Requirement already satisfied: pyarrow"
echo "Collecting nothing-like-it==2.0 (from -r requirements.lock (line 2))"
echo "Installing collected packages: pytest, nothing-like-it"
[ -z "${PIP_FAILS:-}" ] || { echo "ERROR: no space left" >&2; exit 1; }
echo "Successfully installed pytest-0.1 nothing-like-it-2.0"
"""


@pytest.fixture
def setup(tmp_path: Path) -> Callable[..., subprocess.Popen[bytes]]:
    """Start `./run setup` in a temporary repository with these requirements in its lock file."""
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    python = tmp_path / ".venv" / "bin" / "python"
    python.write_text(PIP)
    python.chmod(0o755)
    java = tmp_path / "java" / "bin" / "java"
    java.parent.mkdir(parents=True)
    java.touch(0o755)
    (java.parents[1] / "release").write_text('JAVA_VERSION="25.0.1"\n')
    (tmp_path / "run").write_bytes((ROOT / "run").read_bytes())
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "broker/jjq/base").mkdir(parents=True)
    (tmp_path / "broker/jjq/base/release.py").touch()
    environment = os.environ | {
        "REAL": sys.executable, "ASKED": str(tmp_path / "asked"), "JAVA_HOME": str(tmp_path / "java"),
    }  # fmt: skip

    def start(
        *lines: str, command: str = "setup", stderr: int = subprocess.PIPE, **more: str
    ) -> subprocess.Popen[bytes]:
        (tmp_path / "requirements.lock").write_text("".join(f"{each} \\\n    --hash=sha256:0\n" for each in lines))
        return subprocess.Popen(
            ["bash", str(tmp_path / "run"), *command.split()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            env=environment | more,
        )

    return start


LOCKED = ("pytest==0.1", "nothing-like-it==2.0", "elsewhere==1.0 ; sys_platform == 'nowhere'")
HERE = f"pytest=={pytest.__version__}"


def asked(directory: Path) -> list[str]:
    """The pip invocations since the last call."""
    path = directory / "asked"
    lines = path.read_text().splitlines()
    path.unlink()
    return lines


def test_log_has_a_line_for_each_downloaded_package(
    setup: Callable[..., subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    process = setup(*LOCKED)
    _, said = process.communicate()
    assert process.returncode == 0
    assert said.decode().splitlines()[2:-1] == [
        "==> 1 of 2: pytest==0.1", "==> 2 of 2: nothing-like-it==2.0", "==> unpacking packages",
        "==> installing jjq in editable mode",
    ]  # fmt: skip
    assert b"installing 2 of the locked packages" in said
    assert b"1.4 GB" in said
    assert all("--require-hashes" in each for each in asked(tmp_path)[:-1])


def test_installed_packages_are_not_mentioned_and_a_second_run_skips_pip(
    setup: Callable[..., subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    process = setup(HERE, LOCKED[2])
    _, said = process.communicate()
    assert said.decode().splitlines()[:-1] == ["==> installing jjq in editable mode"]
    assert ["--editable" in each for each in asked(tmp_path)] == [True]
    _, said = setup(HERE, LOCKED[2]).communicate()
    assert [line[:10] for line in said.decode().splitlines()] == ["==> ready:"]
    assert not (tmp_path / "asked").exists()


def test_pip_shows_its_own_progress_on_a_terminal(
    setup: Callable[..., subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    ours, its = pty.openpty()
    process = setup(*LOCKED, stderr=its)
    os.close(its)
    said = b""
    try:
        while part := os.read(ours, 4096):
            said += part
    except OSError:  # EIO once the other side is closed
        pass
    os.close(ours)
    process.communicate()
    assert process.returncode == 0
    assert b"Downloading pytest-0.1" in said
    assert b" of 2: " not in said
    assert [each for each in asked(tmp_path) if "progress-bar" in each] == []


def test_pip_failure_ends_setup_with_its_output(setup: Callable[..., subprocess.Popen[bytes]], tmp_path: Path) -> None:
    process = setup(*LOCKED, PIP_FAILS="1")
    _, said = process.communicate()
    assert process.returncode == 1
    assert b"ERROR: no space left" in said
    assert not (tmp_path / ".venv" / ".installed").exists()


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["nothing", "ruff", "lint-imports", "mypy", "tests"])
def test_the_test_command_fails_if_any_of_its_checks_fails(setup, tmp_path, failing):
    for name in ("ruff", "lint-imports", "mypy"):
        (program := tmp_path / ".venv" / "bin" / name).write_text(f'#!/bin/sh\n[ "$FAILS" != {name} ]\n')
        program.chmod(0o755)
    process = setup(HERE, command="test --fast", FAILS=failing)
    process.communicate()
    assert process.returncode == (failing != "nothing")


@pytest.mark.slow
@pytest.mark.parametrize(("failing", "code"), [("nothing", 0), ("tests", 1)])
def test_a_selection_by_markers_runs_its_tier_without_lint(setup, failing, code):
    process = setup(HERE, command="test --fast -m slow", FAILS=failing)  # this repository has no ruff
    process.communicate()
    assert process.returncode == code
