"""Runs jjq through its public entry points, and unpacks the releases and their fixtures."""

import atexit
import contextlib
import functools
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

ROOT = Path(__file__).resolve().parents[2]


class Result(NamedTuple):
    code: int
    stdout: str
    stderr: str


def environment(**variables: str) -> dict[str, str]:
    """The environment without the developer's own jjq settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("JJQ_")} | variables


class Release(NamedTuple):
    """A released commit. Releases compare by their numbers."""

    number: tuple[int, int, int]
    commit: str

    def __str__(self) -> str:
        return ".".join(map(str, self.number))

    @property
    def recorded(self) -> Path:
        return Path(__file__).with_name("recorded") / str(self)

    def unpack(self, name: str, directory: Path) -> Path:
        """Extracts a fixture that the release wrote."""
        with tarfile.open(self.recorded / f"{name}.tar.xz") as archive:
            archive.extractall(directory)
        return directory

    def restore(self, name: str, directory: Path, database: Any, bucket: Any) -> str:
        """Loads the backup of a shared store that the release wrote. Returns the store's URL."""
        import psycopg

        dump = (self.unpack(name, directory) / "catalog.sql").read_text(encoding="utf-8")
        with psycopg.connect(database.url) as connection:
            connection.execute(dump.replace("DATA_URL", bucket.url))
        for path in filter(Path.is_file, (directory / "bucket").rglob("*")):
            bucket.put(path.relative_to(directory / "bucket").as_posix(), path.read_bytes())
        return database.url

    @contextlib.contextmanager
    def needing_git(self) -> Iterator[None]:
        """Skips the test if the block fails because git lacks the commit."""
        try:
            yield
        except FileNotFoundError, subprocess.CalledProcessError:
            import pytest

            stop = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
            stop(f"needs git and commit {self.commit}; in a shallow clone, run `git fetch --unshallow`")

    def extract(self, directory: Path, *folders: str) -> None:
        """Extracts some of the release's folders from git."""
        command = ["git", "-c", "safe.directory=*", "archive", "--format=zip", self.commit, *folders]
        content = subprocess.run(command, cwd=ROOT, check=True, capture_output=True).stdout
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            archive.extractall(directory)

    def export(self, directory: Path) -> dict[str, str]:
        """Extracts the source from git. Returns an environment in which Python imports it."""
        self.extract(directory, "broker", "connector")
        return environment(PYTHONPATH=f"{directory / 'broker'}{os.pathsep}{directory / 'connector'}")

    def environment(self) -> dict[str, str]:
        """An environment in which Python imports the release. Skips the test if git lacks the commit."""
        return environment(PYTHONPATH=_python_path(self))

    def python(self, *arguments: Any) -> str:
        """Runs a program on the release and returns its standard output."""
        return run_python(*arguments, env=self.environment())


V0_1 = Release((0, 1, 0), "f147a30")
V0_2 = Release((0, 2, 0), "9e9f564")
V0_3 = Release((0, 3, 0), "cd54a40e")
V0_4 = Release((0, 4, 0), "3ef4e58f")
V0_5 = Release((0, 5, 0), "23a74df0")
V0_6 = Release((0, 6, 0), "974a41ec")
V0_7 = Release((0, 7, 0), "6c23a058")
V0_8 = Release((0, 8, 0), "b1a710ed")
V0_9 = Release((0, 9, 0), "05560c1c")
V0_10 = Release((0, 10, 0), "01234d8d")
V0_11 = Release((0, 11, 0), "1d8715db")
V0_12 = Release((0, 12, 0), "96661397")
V0_13 = Release((0, 13, 0), "f1ae40c5")
V0_14 = Release((0, 14, 0), "96e65222")
V0_15 = Release((0, 15, 0), "e64ac9fc")
V0_16 = Release((0, 16, 0), "192f9fe4")
V0_17 = Release((0, 17, 0), "536f3b45")
V0_18 = Release((0, 18, 0), "8d9ec599")
RELEASES = (
    *(V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, V0_10),
    *(V0_11, V0_12, V0_13, V0_14, V0_15, V0_16, V0_17, V0_18),
)
LATEST = RELEASES[-1]


def since(first: Release) -> list[Release]:
    return [each for each in RELEASES if each >= first]


def release_named(version: str) -> Release:
    return {str(each): each for each in RELEASES}[version]


@functools.cache
def _python_path(release: Release) -> str:
    directory = Path(tempfile.mkdtemp(prefix=f"jjq-{release}-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    with release.needing_git():
        return release.export(directory)["PYTHONPATH"]


def script(path: Path) -> list[str]:
    """The steps in a text file, without comments."""
    return [line for line in path.read_text(encoding="utf-8").splitlines() if line and not line.startswith("#")]


def run_python(*arguments: Any, env: dict[str, str] | None = None) -> str:
    """Runs Python in a new process and returns its standard output."""
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, env=env or environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-8000:]
    return done.stdout


def run_cli(arguments: list[str], stdin: str = "", **variables: str) -> Result:
    """Calls `jjq.cli.main` with redirected streams, which is much faster than one process per command."""
    from jjq.cli import main

    with contextlib.ExitStack() as stack:
        source, out, err = (stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8")) for _ in range(3))
        source.write(stdin)
        source.seek(0)
        stack.enter_context(mock.patch.multiple(sys, stdin=source, stdout=out, stderr=err))
        stack.enter_context(mock.patch.dict(os.environ, environment(**variables), clear=True))
        try:
            code = main(arguments)
        except SystemExit as stopped:
            if not {"-h", "--help", "help", "--version"} & set(arguments):
                raise AssertionError(f"main({arguments}) must return its exit code") from stopped
            code = stopped.code or 0
        out.seek(0)
        err.seek(0)
        return Result(code, out.read(), err.read())


@contextlib.contextmanager
def broker(store: Path | str, *flags: str) -> Iterator[dict[str, Any]]:
    """Runs `jjq serve` on free loopback ports. Yields the JSON that it prints."""
    command = [sys.executable, "-m", "jjq", "serve", "--store", str(store), "--json", *flags]
    command += ["--host", "127.0.0.1", "--flight-port", "0", "--http-port", "0", "--log-level", "error"]
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE) as process:
        try:
            ready = process.stdout.readline()
            assert ready, "the broker did not start; see its standard error"
            yield json.loads(ready)
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()
