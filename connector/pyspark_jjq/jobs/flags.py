"""The argument parser of a job, its common flags and its argument types."""

import argparse
import os
import re
import sys
from pathlib import Path
from typing import Any, NoReturn

from jjq import InvalidArgument
from jjq.base.clock import parse_instant
from jjq.base.suggestions import did_you_mean
from jjq.base.urls import hide_passwords, is_database_url
from jjq.model import check_name


class Parser(argparse.ArgumentParser):
    """A parser that prints its description verbatim, and reports an error in two lines without passwords."""

    def __init__(self, prog: str | None = None, description: str | None = None, **settings: Any) -> None:
        settings.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(prog, description=description, **settings)
        self._arguments: list[str] = []

    def add_store(self) -> None:
        """Add --store, which defaults to $JJQ_STORE."""
        store = os.environ.get("JJQ_STORE") or None
        text = "store directory or postgresql:// URL (default: $JJQ_STORE)"
        self.add_argument("--store", type=_parse_store, default=store, required=store is None, metavar="DIR", help=text)

    def add_query(self) -> None:
        """Add --store, --checkpoint and --follow, for `run_query`."""
        self.add_store()
        text = "checkpoint directory; use one per query, and keep it to resume"
        self.add_argument("--checkpoint", required=True, metavar="DIR", help=text)
        text = (
            "keep running, with a micro-batch every SECONDS (default: %(const)s); otherwise the job processes the "
            "available data and exits"
        )
        self.add_argument("--follow", nargs="?", type=seconds, const=1.0, metavar="SECONDS", help=text)

    def add_source(self, description: str = "topic to read") -> None:
        """Add --topic, --rows and --skip-lost, for `source_options`."""
        self.add_argument("--topic", required=True, help=description)
        self.add_argument("--rows", type=positive, metavar="N", help="maximum records per micro-batch")
        text = "continue if unread records were removed, for example by retention; otherwise the job stops"
        self.add_argument("--skip-lost", action="store_true", help=text)

    def add_changes(self) -> None:
        """Add --changes, for `require_changes_flag`."""
        text = "accept a keyed topic, whose records include old versions and deletes; a delete has only its key"
        self.add_argument("--changes", action="store_true", help=text)

    def add_output(self) -> None:
        """Add --output, the name of a topic."""
        text = "topic to write; created if missing"
        self.add_argument("--output", type=topic_name, required=True, metavar="TOPIC", help=text)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        self._arguments = list(sys.argv[1:] if args is None else args)
        return super().parse_known_args(args, namespace)

    def error(self, message: str) -> NoReturn:
        # A misspelt flag is often the reason that a required one is missing.
        if message.startswith(("the following arguments are required", "unrecognized arguments")):
            message = "; ".join(map(self._describe_unknown, self._unknown_flags())) or message
        if message.endswith("expected one argument") and (flag := re.search(r"--[a-z]+", message)):
            message += f"; a value that starts with - needs =, as in {flag[0]}=-1h"
        message = message.replace("required: --store", "required: --store (or JJQ_STORE in the environment)")
        self.exit(2, f"{self.prog}: {hide_passwords(message)}\nsee {self.prog} --help\n")

    def _unknown_flags(self) -> list[str]:
        flags = [word.partition("=")[0] for word in self._arguments if word.startswith("--") and word != "--"]
        return [flag for flag in flags if not any(name.startswith(flag) for name in self._option_string_actions)]

    def _describe_unknown(self, flag: str) -> str:
        hint = did_you_mean(flag, self._option_string_actions)
        return f"there is no flag {flag}{hint and f'; {hint}'}"


def as_local(text: str) -> Path | None:
    """Return the path of a file name or file: URI, or None for any other URI."""
    scheme, colon, path = text.partition(":")
    if colon and scheme == "file":
        return Path("/" + path.lstrip("/")) if path.startswith("/") else Path(path)
    return None if "://" in text else Path(text)


def local_path(text: str) -> Path:
    """Parse a local path. It is made absolute, because Spark's workers may run in another directory."""
    path = as_local(text)
    if not text or path is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a local path")
    return path.resolve()


def path_or_uri(text: str) -> str:
    """Parse a location for Spark to write to."""
    return text if as_local(text) is None else str(local_path(text))


def _parse_store(text: str) -> str | Path:
    return text if is_database_url(text) else local_path(hide_passwords(text))


def positive(text: str) -> int:
    """Parse an integer of at least 1."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"{text} must be at least 1")
    return number


def seconds(text: str) -> float:
    number = float(text)
    if not 0 <= number < float("inf"):
        raise argparse.ArgumentTypeError(f"{text} is not a number of seconds")
    return number


def instant(text: str) -> str:
    """Check a time for the source options `startingTimestamp` and `endingTimestamp`."""
    try:
        if parse_instant(text) is not None:
            return text
    except InvalidArgument as error:
        raise argparse.ArgumentTypeError(error.message) from None
    raise argparse.ArgumentTypeError(f"{text!r} is not a time; use 2013-01-01T10:00:00Z, with a zone, or '-10 minutes'")


def topic_name(text: str) -> str:
    """Check a topic's name."""
    try:
        return check_name(text, "topic")
    except InvalidArgument as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def pair(text: str) -> tuple[str, str]:
    """Split NAME=VALUE at the first equals sign."""
    name, equals, value = text.partition("=")
    if not (name.strip() and equals and value.strip()):
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=VALUE")
    return name.strip(), value.strip()
