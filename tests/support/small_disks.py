"""File systems that are small enough to fill."""

import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest


def _tmpfs(_: Path, mounted: Path, size: str = "3m") -> list[str]:
    return ["mount", "-t", "tmpfs", "-o", f"size={size}", "jjq-test", str(mounted)]


def _ext4(place: Path, mounted: Path) -> list[str]:
    image = place / "image"
    with image.open("wb") as file:
        file.truncate(8 << 20)
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", str(image)], check=True)
    return ["mount", "-o", "loop", str(image), str(mounted)]


@pytest.fixture(params=[_tmpfs, _ext4], ids=["tmpfs", "ext4"])
def small_disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """An empty mounted file system of a few megabytes."""
    yield from _mounted(request.param, tmp_path)


@pytest.fixture
def memory_disk(tmp_path: Path) -> Iterator[Path]:
    """An empty file system of 16 MiB, on which a store has a margin of 1 MiB and a reserve of 2 MiB."""
    yield from _mounted(partial(_tmpfs, size="16m"), tmp_path)


def _mounted(mount: Callable[[Path, Path], list[str]], tmp_path: Path) -> Iterator[Path]:
    mounted = tmp_path / "mounted"
    mounted.mkdir()
    try:
        subprocess.run(mount(tmp_path, mounted), check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"a file system cannot be mounted here: {error}")
    try:
        yield mounted
    finally:
        subprocess.run(["umount", str(mounted)], check=True)
