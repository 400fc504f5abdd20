"""The program of a child, which runs the duties that its broker assigns."""

import contextlib
import gc
import json
import logging
import os
import queue
import sys
import threading
import time
from typing import BinaryIO

from jjq.base import activity
from jjq.errors import JjqError
from jjq.server import logs
from jjq.server.children.messages import STOP_S, ChildReport, ChildSetup, DutyAssignment, encode
from jjq.server.operations.internals import PipeShare, background_work, internals
from jjq.store import open_store
from jjq.system import platform

log = logging.getLogger("jjq.server")

Assignments = queue.SimpleQueue[DutyAssignment | None]


def _read_assignments(assignments: Assignments) -> None:
    """Queue the assignments from standard input, and end the process once the broker has closed the input or died.

    A final None asks the main thread to stop, for which it has STOP_S seconds.
    """
    try:
        for line in sys.stdin.buffer:
            assignments.put(DutyAssignment(**json.loads(line)))
        assignments.put(None)
        time.sleep(STOP_S)
    finally:
        os._exit(0)


def _run_duties(setup: ChildSetup, assignments: Assignments, reports: BinaryIO) -> None:
    """Open the store, and run the pipes and maintenance that the broker assigns until the assignments end."""
    store = open_store(
        setup.store,
        create=False,
        hot_bytes=setup.hot_bytes,
        create_topics=setup.auto_create,
        maintenance=setup.maintenance,
    )
    with store:
        internals(store).default_partitions = setup.default_partitions
        internals(store).begin_serving()
        work = background_work(store, pipes=setup.pipes)
        gc.freeze()

        def accept_next() -> bool:
            """Wait for an assignment, apply it and answer with a report. Return False if the child must stop."""
            assignment = assignments.get()
            if assignment is None:
                return False
            work.inherited_share = PipeShare(assignment.broker_id, assignment.pipe_runners)
            work.set_cache_share(assignment.cache_share)
            work.runs_here = lambda duty: duty in assignment.duties
            reports.write(encode(ChildReport(assignment.duties, work.take_seconds(), activity.totals())))
            reports.flush()
            return True

        if accept_next():
            with work:
                while accept_next():
                    if work.has_failed():
                        raise JjqError("maintenance ended unexpectedly")


def main() -> int:
    """Run a child process, and return its exit status. The original standard output is reserved for reports."""
    reports = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # whatever a library prints goes to the log
    setup = ChildSetup(**json.loads(sys.stdin.buffer.readline()))
    logs.to_standard_error(setup.log_level)
    platform.limit_malloc_arenas(2)
    assignments = Assignments()
    threading.Thread(target=_read_assignments, args=(assignments,), name="jjq-broker", daemon=True).start()
    try:
        with contextlib.suppress(BrokenPipeError), reports:  # that error means that the broker has died
            _run_duties(setup, assignments, reports)
    except Exception as error:
        log.warning("a child process cannot continue: %s", error, exc_info=not isinstance(error, JjqError))
        return 1
    return 0


if __name__ == "__main__":
    os._exit(main())  # a normal exit would wait for the listener's lock on standard input
