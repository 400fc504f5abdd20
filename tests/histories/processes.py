"""Processes that run functions for a history. They are forks of one interpreter, so the imports are paid for once."""

import contextlib
import gc
import multiprocessing
import os
import signal
import traceback
import warnings
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from typing import Any


class Processes:
    """Send `(function, *arguments)` to a pipe, and its process calls `function(pipe, *arguments)`."""

    def __init__(self, count: int, prepare: Callable[[], None]) -> None:
        self._count = count
        self._prepare = prepare
        self._pipes: list[Connection] = []
        self._parent: Any = None

    @contextlib.contextmanager
    def pipes(self) -> Iterator[list[Connection]]:
        """Starts the processes if necessary. After an error they are in an unknown state, so it ends them."""
        try:
            if self._parent is None:
                self._start()
            yield self._pipes
        except BaseException:
            self.close()
            raise

    def _start(self) -> None:
        context = multiprocessing.get_context("spawn")
        ours, theirs = zip(*(context.Pipe() for _ in range(self._count)), strict=True)
        self._pipes = list(ours)
        self._parent = context.Process(target=_fork_all, args=[list(theirs), self._prepare], daemon=True)
        self._parent.start()
        for pipe in theirs:
            pipe.close()

    def close(self) -> None:
        if self._parent is None:
            return
        with contextlib.suppress(ProcessLookupError):  # it has not yet begun its process group
            os.killpg(self._parent.pid, signal.SIGKILL)
        self._parent.kill()
        self._parent.join()
        self._parent = None
        for pipe in self._pipes:
            pipe.close()


def in_fork(pipe: Connection, function: Callable[..., None], *arguments: Any) -> None:
    """Calls a function in a process of its own, and then sends that process's exit code."""
    _, status = os.waitpid(_fork(function, pipe, *arguments), 0)
    pipe.send(os.waitstatus_to_exitcode(status))


def _fork(function: Callable[..., None], *arguments: Any) -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # pyarrow's allocator has a thread
        child = os.fork()
    if child:
        return child
    try:
        function(*arguments)
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)


def _fork_all(pipes: list[Connection], prepare: Callable[[], None]) -> None:
    os.setpgid(0, 0)
    prepare()
    gc.freeze()  # keeps each child's garbage collector from scanning the imported modules
    children = []
    while pipes:
        with pipes.pop() as pipe:
            children.append(_fork(_serve, pipe, pipes))
    for child in children:
        os.waitpid(child, 0)


def _serve(pipe: Connection, others: list[Connection]) -> None:
    for other in others:
        other.close()
    with contextlib.suppress(EOFError):
        while True:
            function, *arguments = pipe.recv()
            function(pipe, *arguments)
