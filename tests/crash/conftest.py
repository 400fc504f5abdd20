"""Fixtures for the crash tests."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from jjq.directory.log import preallocation


@pytest.fixture(autouse=True)
def laid_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preallocate zeros from the first synced push, so that small files are preallocated too."""
    monkeypatch.setattr(preallocation, "MIN_PREALLOCATED_PUSHES", 0)


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Path]:
    """An empty directory that is removed after the test. Files can be renamed between it and `tmp_path`."""
    with tempfile.TemporaryDirectory(prefix="jjq-crash-", dir=tmp_path.parent) as name:
        yield Path(name)
