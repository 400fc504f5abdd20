"""Entry point of the `jjq` command.

It is outside the package so that Ctrl-C during the package's import prints no traceback.
"""

import os
lazy import signal

lazy from jjq import cli

INTERRUPTED = 130  # same as in jjq.cli.exits, which may not have been imported yet


def main() -> int:
    """Run one command and return its exit code."""
    if os.getpid() == 1:
        # The kernel ignores signals for which PID 1 of a container has no handler.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    try:
        return cli.main()
    except KeyboardInterrupt:
        return INTERRUPTED
