"""Entry point of the `jjq` command.

It is outside the package so that Ctrl-C during the package's import prints no traceback.
"""

import os
lazy import gc
lazy import signal

lazy from jjq import cli

INTERRUPTED = 130  # same as in jjq.cli.exits, which may not have been imported yet


def main() -> int:
    """Run one command and return its exit code."""
    if os.getpid() == 1:
        # The kernel ignores signals for which PID 1 of a container has no handler.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    # pyarrow loads NumPy, whose linear algebra starts a spinning thread for each core. No command uses it.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        return cli.main()
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        gc.freeze()  # the collections at exit would take a third of a short command's time
