"""The fork server behind `forks.py`: imports jjq once and runs each command in a fork.

A request arrives on the stdin socket as a line of JSON with three file descriptors. The server replies with the
child's PID and then its exit code. The child exits like the real command, so exit handlers run.
With QUICK_EXIT, which every tier but `--all` sets, it skips the rest of the interpreter's shutdown.
"""

import atexit
import gc
import importlib
import json
import os
import socket
import sys
import threading
import warnings
from typing import Any

import pandas as pd  # noqa: F401  preloaded: pyarrow imports it for its first array

from jjq.backends import preload
from jjq.cli.commands import root
from jjq_command import main


def serve() -> bool:
    """Serve requests. Return True in each prepared child, and False in the server once the client disconnects."""
    with socket.socket(fileno=os.dup(0)) as connection:
        while True:
            text, streams, _, _ = socket.recv_fds(connection, 1 << 16, 3)
            while text and not text.endswith(b"\n"):
                text += connection.recv(1 << 16)
            if not text:
                return False
            if not (child := fork()):
                prepare_child(json.loads(text), streams)
                return True
            for each in streams:
                os.close(each)
            connection.sendall(b"%d\n" % child)
            code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            connection.sendall(b"%d\n" % code)


def fork() -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads: pyarrow's allocator has one
        return os.fork()


def prepare_child(command: dict[str, Any], streams: list[int]) -> None:
    for target, each in enumerate(streams):
        os.dup2(each, target)
        os.close(each)
    os.chdir(command["directory"])
    os.environ.clear()
    os.environ.update(command["environment"])
    sys.argv[:] = command["arguments"]


def exit_quickly(code: int) -> None:
    """Exit without freeing the imported modules, which takes longer than most commands."""
    threading._shutdown()
    atexit._run_exitfuncs()
    gc.collect()
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    os._exit(code)


if __name__ == "__main__":
    end = exit_quickly if os.environ.get("QUICK_EXIT") else sys.exit
    preload("directory")
    list(root.commands.values())  # imports every command
    for module in sys.argv[1:]:
        importlib.import_module(module)
    gc.freeze()  # keeps each child's garbage collector from scanning the imported modules
    if serve():
        end(main())
