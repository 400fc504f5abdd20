"""The `jjq` command: runs one command and turns errors into messages and exit codes."""

import io
import os
import sys
from collections.abc import Sequence
lazy import json

import click
lazy from click.shell_completion import shell_complete

from jjq import errors
from jjq.base.imports import hide_lazy_imports
from jjq.base.terminal import escape_controls
from jjq.base.urls import hide_passwords
from jjq.cli.commands import COMPLETE_VARIABLE, root
from jjq.cli.exits import ERROR, INTERRUPTED, OK, PIPE_CLOSED, TERMINATED, USAGE, Terminated
from jjq.cli.invocation import Invocation
from jjq.cli.usage import explain, location_hint
lazy from jjq.access.outcomes import REPORTED_DETAILS

__dir__ = hide_lazy_imports(globals())

_NOT_FOUND = (errors.InvalidName, errors.StoreNotFound, errors.SubscriberNotFound, errors.TopicNotFound)
_BAD_DATA = (errors.SchemaMismatch, errors.RecordTooLarge)  # invalid arguments, but not usage errors


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `--help` and `--version` raise SystemExit."""
    if instruction := os.environ.get(COMPLETE_VARIABLE):
        return shell_complete(root, {}, "jjq", COMPLETE_VARIABLE, instruction)
    if sys.platform == "win32" and isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", newline="\n")  # the defaults would alter redirected records
    words = list(sys.argv[1:] if argv is None else argv)
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    cli = Invocation()

    def report(code: str, message: str, prefix: str = "jjq: ", **extra: object) -> None:
        message = hide_passwords(message)
        document = {"error": {"code": code, "message": message, **extra}}
        print(json.dumps(document) if "--json" in words else prefix + escape_controls(message), file=sys.stderr)

    try:
        with root.make_context("jjq", words, obj=cli) as context:
            code: int = root.invoke(context) or OK
        sys.stdout.flush()
    except click.exceptions.Exit as exit_request:
        raise SystemExit(exit_request.exit_code) from None
    except KeyboardInterrupt as interrupt:
        return TERMINATED if isinstance(interrupt, Terminated) else INTERRUPTED
    except BrokenPipeError:
        _discard_output()  # the reader has exited, as with `| head`
        return PIPE_CLOSED
    except click.UsageError as error:
        report("usage", explain(error), prefix="")
        return USAGE
    except errors.JjqError as error:
        message = error.message_for("cli")
        if isinstance(error, _NOT_FOUND) and (hint := location_hint(*cli.positionals)):
            message += hint.removeprefix(";") if message.endswith("?") else hint
        if error.outcome:
            details = {name: error.details[name] for name in (*REPORTED_DETAILS, "files") if name in error.details}
            report(error.code, message, retryable=False, details=details)
        else:
            report(error.code, message)
        is_usage_error = isinstance(error, errors.InvalidArgument) and not isinstance(error, _BAD_DATA)
        return USAGE if is_usage_error else ERROR
    except OSError as error:
        # The store raises JjqError, so this concerns the output or a file named on the command line.
        try:
            sys.stdout.flush()
        except OSError:
            _discard_output()
        path = f" {error.filename}" if error.filename is not None else ""
        report("io", f"cannot read or write{path}: {error.strerror or error}")
        return ERROR
    except Exception as error:
        if os.environ.get("JJQ_DEBUG"):
            raise
        cause = f"{type(error).__name__}: {error}".replace("\n", " ")
        report("internal", f"internal error: {cause}\nset JJQ_DEBUG=1 for a traceback")
        return ERROR
    return code


def _discard_output() -> None:
    """Redirect standard output, so that the flush at exit does not fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
