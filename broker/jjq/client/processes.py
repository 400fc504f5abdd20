"""Keeps gRPC out of processes that fork. In the forked child of a process that has connected, every gRPC call hangs.

By default, multiprocessing forks its children from a server process, which first imports the main module. If that
module connects, the server connects too, and none of its children can. The program imports the module before it
starts the server, so its first connection takes the module off the server's list. Each child then imports the module,
and connects, by itself, as it does with the `spawn` method.
"""

import os
lazy from multiprocessing import forkserver

from jjq.errors import InvalidArgument

FORK_ADVICE = (
    'gRPC does not survive a fork: start the children with multiprocessing.get_context("spawn"), or connect in the '
    "children only"
)
_connected_pid: int | None = None  # the process that connected first


def prepare_for_grpc() -> None:
    """Call this before connecting. Raises InvalidArgument in a forked child of a process that has connected."""
    global _connected_pid
    if _connected_pid is None:
        _connected_pid = os.getpid()
        _keep_main_out_of_fork_server()
    elif _connected_pid != os.getpid():
        raise InvalidArgument(f"this process was forked from one that was connected to a broker, and {FORK_ADVICE}")


def _keep_main_out_of_fork_server() -> None:
    """Empties the list of modules that the fork server imports, unless the program has set its own."""
    if not hasattr(os, "fork"):
        return
    preloaded_modules = forkserver._forkserver._preload_modules  # type: ignore[attr-defined] # no public getter
    if preloaded_modules == ["__main__"]:
        forkserver.set_forkserver_preload([])
