"""Run commands in forks of a process that has already imported jjq, to save start-up time.

Each command has its own arguments, directory, environment, pipes, signals, exit handlers and exit code. Tests
that need a fresh interpreter run the installed command instead.
"""

import contextlib
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO

PROGRAM = Path(__file__).with_name("forking.py")
STARTUP_PREFIXES = ("PYTHON", "LANG", "LC_")  # variables that Python reads at start-up


class Forked:
    """A running command, with the parts of `subprocess.Popen` that tests use. It is not a child of this process."""

    def __init__(self, pid: int, stdout: IO[bytes], replies: IO[bytes]) -> None:
        self.pid = pid
        self.stdout = stdout
        self.returncode: int | None = None
        self._replies = replies
        self._reading = threading.Lock()

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self._reading.acquire(timeout=-1 if timeout is None else timeout):
            try:
                if self.returncode is None and _is_readable(self._replies, timeout):
                    self.returncode = int(self._replies.readline())
            finally:
                self._reading.release()
        if self.returncode is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just exited
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Forks:
    """A lazily started fork server that runs one command at a time. An interrupted wait kills server and command."""

    def __init__(self, environment: Mapping[str, str], *modules: str) -> None:
        """`modules` are preloaded in addition to `jjq.cli`."""
        self._environment = dict(environment)
        self._modules = modules
        self._process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._replies: IO[bytes] | None = None
        self.command = 0  # PID of the latest command

    def run(
        self, command: Sequence[str], directory: Path, environment: Mapping[str, str], data: bytes
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a command to completion, like `subprocess.run`."""
        (stdin, feed), (out, stdout), (err, stderr) = os.pipe(), os.pipe(), os.pipe()
        theirs = (stdin, stdout, stderr)
        with (
            open(feed, "wb") as given,
            open(out, "rb") as output,
            open(err, "rb") as errors,
            ThreadPoolExecutor(3) as threads,
        ):
            try:
                self._begin(command, directory, environment, theirs)
                threads.submit(_feed, given, data)
                read = [threads.submit(each.read) for each in (output, errors)]
                code = self._read_reply()
                return subprocess.CompletedProcess(command, code, *(each.result() for each in read))
            except BaseException:
                self.end()  # unblocks the threads
                raise

    @contextlib.contextmanager
    def running(
        self, command: Sequence[str], directory: Path, environment: Mapping[str, str], log: Path
    ) -> Iterator[Forked]:
        """Yield a long-running command and kill it afterwards. Its stderr goes to `log`."""
        out, stdout = os.pipe()
        stdin, stderr = os.open(os.devnull, os.O_RDONLY), os.open(log, os.O_WRONLY | os.O_CREAT, 0o644)
        with open(out, "rb") as output:
            try:
                self._begin(command, directory, environment, (stdin, stdout, stderr))
                process = Forked(self.command, output, self._replies)
                try:
                    yield process
                finally:
                    process.kill()
                    process.wait()
            except BaseException:
                self.end()
                raise

    def _begin(
        self, command: Sequence[str], directory: Path, environment: Mapping[str, str], streams: Sequence[int]
    ) -> None:
        """Start a command and close this process's copies of `streams`."""
        request = {"arguments": list(command), "directory": str(directory), "environment": dict(environment)}
        try:
            assert _startup_variables(environment) == _startup_variables(self._environment), (
                "this needs an interpreter of its own"
            )
            socket.send_fds(self._started(), [json.dumps(request).encode() + b"\n"], streams)
        finally:
            for each in streams:
                os.close(each)
        self.command = self._read_reply()

    def _read_reply(self) -> int:
        assert self._replies is not None
        return int(self._replies.readline())

    def _started(self) -> socket.socket:
        if self._socket is None:
            self._socket, theirs = socket.socketpair()
            self._replies = self._socket.makefile("rb", buffering=0)  # a buffer would hide a reply from select
            with theirs:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", PROGRAM, *self._modules],
                    stdin=theirs,
                    stdout=subprocess.PIPE,
                    env=self._environment,
                    start_new_session=True,
                )
        return self._socket

    def end(self) -> None:
        if self._socket is None or self._process is None or self._replies is None:
            return
        self._replies.close()
        self._socket.close()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        with self._process:  # closes stdout (a pipe, so that children buffer as for one) and waits
            self._socket = self._process = self._replies = None


def _is_readable(stream: IO[bytes], timeout: float | None) -> bool:
    with selectors.PollSelector() as selector:
        selector.register(stream, selectors.EVENT_READ)
        return bool(selector.select(timeout))


def _startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(STARTUP_PREFIXES)}


def _feed(stdin: IO[bytes], data: bytes) -> None:
    """Write all of `data`, unless the command exits first."""
    with contextlib.suppress(BrokenPipeError), stdin:
        stdin.write(data)
