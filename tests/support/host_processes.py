"""Finds the adapter's Python processes below a test's own."""

import os
import re
import subprocess
from pathlib import Path

DRIVER, TASK = "python:driver", "python:task"


def _processes() -> dict[int, tuple[int, str]]:
    """The parent, and the name and command line, of each process that has not exited."""
    command = ["ps", "-Aww", "-o", "pid=,ppid=,stat=,comm=,args="]
    rows = (row.split(None, 3) for row in subprocess.check_output(command, text=True).splitlines())
    return {int(pid): (int(parent), text) for pid, parent, state, text in rows if not state.startswith("Z")}


def descendants(root: int, text: str) -> set[int]:
    """The processes below `root` whose name or command line contains `text`."""
    found, own = _processes(), [root]
    for pid in own:
        own.extend(child for child, (parent, _) in found.items() if parent == pid)
    return {pid for pid in own[1:] if text in found[pid][1]}


def hosts(root: int) -> set[int]:
    return descendants(root, "-m pyspark_jjq.host ") - descendants(root, DRIVER) - descendants(root, TASK)


def is_running(pid: int) -> bool:
    return pid in _processes()


def memory_of_pythons() -> tuple[int, int]:
    """The number of Spark's and the adapter's Python processes, and their bytes. They divide their shared pages."""
    pids = descendants(os.getpid(), " -m pyspark")
    sizes = (re.findall(r"^Pss: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE) for pid in pids)
    return len(pids), sum(int(size) << 10 for [size] in sizes)
