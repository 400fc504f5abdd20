"""The child process of a task, which `Child.java` starts.

Requests and replies have a byte for their kind, a length and a body. The first request is the pickled source or sink,
which includes any credentials. An error is the last reply.
"""

from __future__ import annotations

import gc
import json
import os
import pickle
import select
import signal
import struct
import sys
import threading
import traceback
from typing import Any, BinaryIO

from pyspark import TaskContext

from jjq import JjqError
from pyspark_jjq.real_time.sink import Sink

HEADER = struct.Struct(">ci")
READY = b"\0jjq\0"  # ends whatever Python has printed while starting
OK, OVER, ERROR = b"+", b".", b"-"


def _answer(role: Any, kind: bytes, body: bytes) -> bytes | None:
    """Return None if the source ends its batch early."""
    match kind:
        case b"B":
            task = json.loads(body)
            if task["index"] or not isinstance(role, Sink):  # only a query's first writer runs maintenance
                TaskContext._getOrCreate()
            role.begin(**task)
        case b"R":
            message: bytes | None = role.next_message(int(body) / 1000)
            return message
        case b"E":
            return json.dumps(role.finish(int(body))).encode()
        case b"W":
            role.write(body)
    return b""


def _serve(requests: BinaryIO, replies: BinaryIO) -> None:
    def reply(kind: bytes, body: bytes) -> None:
        replies.write(HEADER.pack(kind, len(body)))
        replies.write(body)
        replies.flush()

    role = None
    try:
        while header := requests.read(HEADER.size):
            kind, length = HEADER.unpack(header)
            if len(body := requests.read(length)) < length:
                return
            if role is None:
                role = pickle.loads(body)  # noqa: S301 - from the executor that started this process
                gc.freeze()  # a full collection of the imported modules would delay rows
            answer = _answer(role, kind, body)
            reply(OVER if answer is None else OK, answer or b"")
    except JjqError as error:
        reply(ERROR, f"{type(error).__name__}: {error.message_for('spark')}".encode(errors="replace"))
    except Exception:  # noqa: BLE001 - the task fails with it
        reply(ERROR, traceback.format_exc().encode(errors="replace"))


def _exit_with_executor() -> None:
    """Exit when the pipe closes, even during a request to a store that does not answer."""
    pipe = select.poll()
    pipe.register(sys.stdin, select.POLLHUP)
    pipe.poll()
    os._exit(0)


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C in a shell or notebook reaches the whole process group
    threading.Thread(target=_exit_with_executor, daemon=True).start()
    with os.fdopen(os.dup(1), "wb") as replies:
        os.dup2(2, 1)
        replies.write(READY)
        replies.flush()
        _serve(sys.stdin.buffer, replies)


if __name__ == "__main__":
    main()
