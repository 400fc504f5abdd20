"""Repository checks: file sizes and a reproducible lock file."""

import inspect
import re
import subprocess
from pathlib import Path

import pytest

import jjq

ROOT = Path(__file__).resolve().parents[2]
MAX_FILE_BYTES = 1 << 20
MAX_PYTHON_LINES = 600


@pytest.fixture(scope="module")
def files() -> list[Path]:
    """All tracked files, and untracked files that are not ignored."""
    listed = subprocess.run(
        ["git", "-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        check=True,
        capture_output=True,
    ).stdout
    found = [ROOT / name for name in listed.decode().split("\0") if name]
    return [path for path in found if path.is_file()]


def locked_requirements() -> list[str]:
    """Each requirement of the lock on one line, with its hashes, without comments."""
    lines = (ROOT / "requirements.lock").read_text(encoding="utf-8").splitlines()
    joined = "\n".join(line for line in lines if not line.lstrip().startswith("#")).replace("\\\n", " ")
    return [line for line in joined.splitlines() if line.strip()]


def test_no_file_is_over_one_mebibyte(files: list[Path]) -> None:
    assert not [str(path) for path in files if path.stat().st_size > MAX_FILE_BYTES]


def test_no_python_file_is_too_long_to_read(files: list[Path]) -> None:
    # A public class keeps all its methods in one file, however long that makes it.
    public = (jjq.Channel, jjq.Producer, jjq.PubSub, jjq.Stage, jjq.Store, jjq.Subscriber, jjq.Topic)
    exempt = {Path(inspect.getfile(kind)).resolve() for kind in public}
    lines = {
        str(path.relative_to(ROOT)): path.read_bytes().count(b"\n")
        for path in files
        if path.suffix == ".py" and path not in exempt
    }
    assert not {name: count for name, count in lines.items() if count > MAX_PYTHON_LINES}


@pytest.mark.slow
def test_no_file_imports_a_test_file(files: list[Path]) -> None:
    """What tests share belongs in tests/support."""
    pattern = re.compile(
        rb"^ *((from|import) tests[\w.]*\.test_|from tests(?!\.support)[\w.]* import test_)", re.MULTILINE
    )
    assert not [str(path) for path in files if path.suffix == ".py" and pattern.search(path.read_bytes())]


def test_every_locked_requirement_is_pinned_and_hashed() -> None:
    requirements = locked_requirements()
    assert requirements
    pinned = re.compile(r"[a-z0-9][a-z0-9._-]*==\S+( ; .+?)?(\s+--hash=sha256:[0-9a-f]{64})+\s*")
    assert not [line[:80] for line in requirements if not pinned.fullmatch(line)]


def test_the_lock_names_no_address_or_index_and_no_path() -> None:
    text = (ROOT / "requirements.lock").read_text(encoding="utf-8")
    assert not re.findall(r"\w+://\S+|--(?:extra-)?index-url|--find-links|--trusted-host|(?:^|\s)/\S+", text)
