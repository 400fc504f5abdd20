"""The host and its children.

The host imports the connector, opens no store and starts no thread, so it can fork safely. It listens on three sockets.
One child accepts all links to `driver`, and answers each in a thread. Each link to `task` has a child of its own.
All print to the connection to `log`, because Java closes the pipes of a process that has died.

A child exits when the JVM has closed all its links, even during a call to a store that does not answer. The host exits
when its standard input closes. Both also happen if the JVM is killed.
"""

import contextlib
import gc
import os
import select
import shutil
import signal
import socket
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path
from typing import NoReturn

import pyarrow as pa

from jjq.backends import preload
from pyspark_jjq import store_cache
from pyspark_jjq.adapter.release import JAR_RELEASE_VARIABLE, check_jar_release
from pyspark_jjq.host.driver import DriverCalls
from pyspark_jjq.host.link import Link, Message
from pyspark_jjq.host.tasks import TaskCalls

DRIVER = "driver"
TASK = "task"
LOG = "log"
READY = "jjq host listens in "  # Host.java waits for this line

_MAX_FOLDER_BYTES = 80  # of the temporary folder, because a socket's path is limited to about 100
_POLL_MS = 1000  # macOS misses a hang-up that follows data within one poll
# Switch threads often, so that a stream that plans a long replay does not delay the others after each system call.
_SWITCH_INTERVAL_S = 0.0005


def run_host() -> None:
    """Listen on the host's sockets, tell the JVM their folder, and start children until standard input closes."""
    if _can_fork():
        preload("directory")
        pa.array([0])  # imports pandas, if it is installed
        gc.freeze()  # a collection would copy the pages that the children share
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    is_short = len(os.fsencode(tempfile.gettempdir())) <= _MAX_FOLDER_BYTES
    folder = tempfile.mkdtemp(prefix="jjq-", dir=None if is_short else "/tmp")  # noqa: S108 - only we can enter it
    try:
        driver, tasks, log = (
            socket.create_server(os.path.join(folder, role), family=socket.AF_UNIX, backlog=socket.SOMAXCONN)
            for role in (DRIVER, TASK, LOG)
        )
        os.write(1, os.fsencode(f"\n{READY}{folder}\n"))
        _start_children(driver, tasks, log)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _can_fork() -> bool:
    """Return whether forking is safe. macOS's system libraries fail after one, and another thread may hold a lock."""
    return sys.platform == "linux" and threading.active_count() == 1


def _start_children(driver: socket.socket, tasks: socket.socket, log: socket.socket) -> None:
    """Start a child process for each task connection, and one for all driver connections.

    A connection to `log` becomes standard output and error. Returns when standard input, descriptor 0, closes.
    """
    driver_pipe: int | None = None  # becomes readable when the driver's child exits
    while True:
        ready_descriptors, _, _ = select.select(
            [0, log.fileno(), tasks.fileno(), driver_pipe or driver.fileno()], [], []
        )
        if 0 in ready_descriptors:
            return
        host_descriptors = [log.fileno(), tasks.fileno(), *([driver_pipe] if driver_pipe else [])]
        if log.fileno() in ready_descriptors:
            with log.accept()[0] as output:
                os.dup2(output.fileno(), 1)
                os.dup2(output.fileno(), 2)
        elif tasks.fileno() in ready_descriptors:
            with tasks.accept()[0] as link:
                _start_child(TASK, link.fileno(), [*host_descriptors, driver.fileno()])
        elif driver_pipe in ready_descriptors:
            os.close(driver_pipe)
            driver_pipe = None
        else:
            driver_pipe, write_end = os.pipe()
            os.set_inheritable(write_end, True)
            _start_child(DRIVER, driver.fileno(), [*host_descriptors, driver_pipe])
            os.close(write_end)


def _start_child(role: str, descriptor: int, unused_descriptors: list[int]) -> None:
    if not _can_fork():
        command = [sys.executable, "-m", __name__, role]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        os.posix_spawn(sys.executable, command, environment, file_actions=[(os.POSIX_SPAWN_DUP2, descriptor, 0)])
    elif os.fork() == 0:
        for number in unused_descriptors:
            os.close(number)
        _run_child(role, descriptor)


def _run_child(role: str, descriptor: int) -> NoReturn:
    """Serve the socket `descriptor` as the driver's or a task's child, and then exit the process."""
    try:
        for number in (signal.SIGCHLD, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        with contextlib.suppress(OSError):  # the name in `top`, as a forked child has the host's command line
            Path("/proc/self/comm").write_text(f"python:{role}")
        threading.Thread(target=_close_unused_stores, daemon=True).start()
        (_serve_driver if role == DRIVER else _serve_task)(socket.socket(fileno=descriptor))
    except BaseException:  # noqa: BLE001 - a forked child must never return to the host's code
        traceback.print_exc()
    finally:
        os._exit(0)


def _close_unused_stores() -> NoReturn:
    while True:
        time.sleep(1)
        store_cache.close_unused()


def _serve_driver(listener: socket.socket) -> None:
    """Serve each of the driver's connections in a thread, and return once all have closed.

    A connection that arrives later waits in the listening socket until the host has started another child.
    """
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    links: dict[int, socket.socket] = {}
    events = select.poll()
    events.register(listener, select.POLLIN)
    while True:
        for descriptor, _ in events.poll(_POLL_MS):
            if descriptor == listener.fileno():
                link, _ = listener.accept()
                links[link.fileno()] = link
                events.register(link, select.POLLHUP)
                threading.Thread(target=_serve_link, args=(link.dup(), DriverCalls), daemon=True).start()
            else:
                events.unregister(descriptor)
                links.pop(descriptor).close()
        if not links:
            return


def _serve_task(link: socket.socket) -> None:
    """Serve one task connection. The process exits as soon as the JVM hangs up, even during a request."""

    def exit_at_hang_up() -> None:
        while not events.poll(_POLL_MS):
            pass
        os._exit(0)

    events = select.poll()
    events.register(link, select.POLLHUP)
    threading.Thread(target=exit_at_hang_up, daemon=True).start()
    _serve_link(link, TaskCalls)


def _set_threads(count: str) -> None:
    """Set the number of Arrow's threads, and OMP_NUM_THREADS.

    Arrow has already read the variable in the host. Like Arrow, use the first number of a list.
    """
    os.environ["OMP_NUM_THREADS"] = count
    with contextlib.suppress(ValueError):
        pa.set_cpu_count(int(count.partition(",")[0]))


def _serve_link(connection: socket.socket, calls_class: type[DriverCalls | TaskCalls]) -> None:
    """Answer a connection's requests with an instance of `calls_class`, until the connection closes."""

    def answer(message: Message) -> Message:
        """Answer a request, and keep its stores open until the reply.

        A stream or real-time task keeps its stores open until its link closes.
        """
        if message.value["operation"] == "threads":
            _set_threads(message.value["threads"])
            return Message()
        check_jar_release(os.environ[JAR_RELEASE_VARIABLE])
        if not calls.has_state:
            open_stores.enter_context(store_cache.keeping_open())
        try:
            return calls.answer(message)
        finally:
            if not calls.has_state:
                open_stores.close()

    with connection, contextlib.ExitStack() as open_stores:
        try:
            calls = calls_class(link := Link(connection))
            link.serve(answer)
        finally:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


if __name__ == "__main__":  # a spawned child has its socket as standard input
    _run_child(sys.argv[1], 0)
