"""The global options of one run: which store to open and how to print results."""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import jjq
from jjq.base.imports import hide_lazy_imports
from jjq.base.urls import is_database_url
from jjq.cli.usage import UsageError
lazy from jjq.cli import output
lazy from jjq.directory.root import directory_of

__dir__ = hide_lazy_imports(globals())

DEFAULT_STORE = "jjq-data"
NEEDS_DIRECTORY = "this command needs the store's directory; run it on the broker's host with --store DIR"
_RETRY_S = 5.0
_LONG_RETRY_S = 30.0  # long enough for a broker to restart


@dataclass
class Invocation:
    """Passed to every command as its first argument."""

    store: str | None = None
    broker: str | None = None
    json: bool = False
    positionals: Sequence[str] = ()
    _reconnecting: bool = False

    def broker_url(self) -> str | None:
        """Return the selected broker, or None for a directory. Options override the environment."""
        if self.broker and self.store:
            raise UsageError("--store and --broker cannot be used together")
        if self.broker or self.store:
            return self.broker
        if os.environ.get("JJQ_BROKER") and os.environ.get("JJQ_STORE"):
            raise UsageError("JJQ_STORE and JJQ_BROKER are both set; pass --store or --broker, or unset one")
        return os.environ.get("JJQ_BROKER") or None

    def store_path(self) -> Path | str:
        """Return the store's directory or database URL. Raises UsageError if a broker is selected."""
        if self.broker_url():
            raise UsageError(NEEDS_DIRECTORY)
        location = self.store or os.environ.get("JJQ_STORE") or DEFAULT_STORE
        return location if is_database_url(location) else directory_of(location)

    def open(
        self,
        *,
        create: bool = False,
        create_topics: bool = False,
        maintenance: bool = False,
        wait_s: float | None = 0,
        quiet: bool = False,
    ) -> jjq.Store:
        """Open the store or connect to the broker.

        `wait_s` is how long the command may wait for records (None is forever). Commands that wait long or run
        `maintenance` survive a broker restart, and report the outage unless `quiet`.
        """
        url = self.broker_url()
        if url is None:
            return jjq.open(self.store_path(), create=create, maintenance=maintenance, create_topics=create_topics)
        long_running = maintenance or wait_s is None or wait_s > _RETRY_S
        # Credentials come from the environment because other users can see a command line.
        return jjq.connect(
            url,
            token=os.environ.get("JJQ_TOKEN") or None,
            tls_ca=os.environ.get("JJQ_TLS_CA") or None,
            tls_cert=os.environ.get("JJQ_CLIENT_CERT") or None,
            tls_key=os.environ.get("JJQ_CLIENT_KEY") or None,
            retry_s=_LONG_RETRY_S if long_running else _RETRY_S,
            on_state=self._report_state if long_running and not (quiet or self.json) else None,
        )

    def _report_state(self, state: str) -> None:
        if state == "reconnecting":
            output.warn(f"the broker at {self.broker_url()} cannot be reached; retrying for {_LONG_RETRY_S:.0f} s")
        elif state == "connected" and self._reconnecting:
            output.warn("reconnected")
        self._reconnecting = state == "reconnecting"

    def show(self, document: object, *blocks: output.Block) -> None:
        """Print a result: `document` with --json, or else the text blocks."""
        if self.json:
            print(output.to_json(document, indent=2 if sys.stdout.isatty() else None))
        else:
            output.show(*blocks)


def confirm(yes: bool, consequence: str) -> None:
    """Ask for confirmation unless --yes was given. Raises UsageError on refusal or without a terminal."""
    if yes:
        return
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise UsageError(f"{consequence} Nothing was changed; add --yes to confirm")
    print(f"{output.printable_text(consequence)} Continue? [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise UsageError("nothing was changed")
