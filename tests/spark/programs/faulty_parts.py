"""As `sitecustomize`, makes each segment a part of its own in jjq's hosts, and lets a task fail after it has staged.

The first task to claim a file in the folder `faults` beside it has that fault. Each task that succeeds adds a file there.
"""

import contextlib
import os
import signal
import sys
import threading
import uuid
from pathlib import Path

FAULTS = Path(__file__).with_name("faults")


def has_claimed(fault: str) -> bool:
    path = FAULTS / fault
    with contextlib.suppress(FileNotFoundError):
        return bool(path.rename(path.with_suffix(".claimed")))
    return False


def patch() -> None:
    from jjq.plans import changed_slices, segment_reuse

    def rewrite_and_fail(self, store, rewrite=segment_reuse.SegmentRewrite.__call__):
        from pyspark import TaskContext

        result = rewrite(self, store)
        if TaskContext.get() is not None:
            if has_claimed("kill-python"):
                os._exit(1)
            if has_claimed("kill-executor"):
                executor_id = int(Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1])
                os.kill(executor_id, signal.SIGKILL)  # the parent of this child's host
            if has_claimed("hang"):
                threading.Event().wait()
            (FAULTS / f"{uuid.uuid4()}.done").touch()
        return result

    segment_reuse._PART_BYTES = changed_slices._SEARCH_ROWS = 1
    segment_reuse.SegmentRewrite.__call__ = rewrite_and_fail


if "pyspark_jjq.host" in sys.orig_argv:
    patch()
