"""Broker logging: one JSON object per line, with secrets masked."""

import json
import logging
import logging.handlers
import re
import sys
import traceback

from jjq.base.clock import format_iso
from jjq.server.auth.tokens import TOKEN_PREFIX
from jjq.server.settings import ServerSettings
from jjq.system import files

_SECRET = re.compile(rf"{TOKEN_PREFIX}[\w-]{{20,}}|(?i:bearer)\s+[\w.~+/=-]+")


class JsonLines(logging.Formatter):
    """Writes `at`, `level`, `logger`, `message`, the contents of `extra={"fields": ...}`, and `error`."""

    def format(self, record: logging.LogRecord) -> str:
        body: dict[str, object] = {
            "at": format_iso(int(record.created * 1_000_000)),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        fields = getattr(record, "fields", None)
        if isinstance(fields, dict):
            body |= {key: value for key, value in fields.items() if key not in body}
        if record.exc_info and record.exc_info[0] is not None:
            body["error"] = "".join(traceback.format_exception(*record.exc_info))
        line = json.dumps(body, ensure_ascii=False, default=str)
        # Escape the line if it has unprintable characters, which could control the terminal that shows the log.
        return mask_secrets(line if line.isprintable() else json.dumps(body, default=str))


def mask_secrets(text: str) -> str:
    """Mask anything that looks like a token."""
    return _SECRET.sub("***", text)


def relay(line: bytes, pid: int) -> None:
    """Log a line from a child process. A line that is not a JSON log entry, such as a crash report, is a warning."""
    text = line.decode(errors="replace").rstrip()
    try:
        fields = json.loads(text)
        logger = logging.getLogger(fields["logger"])
        level = logging.getLevelNamesMapping()[str(fields["level"]).upper()]
        text = fields["message"]
    except ValueError, TypeError, KeyError:
        fields = {}
        logger = logging.getLogger("jjq.server")
        level = logging.WARNING
    logger.log(level, "%s", text, extra={"fields": fields | {"child": pid}})


def to_standard_error(level: str) -> None:
    """Send this process's logs to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonLines())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)  # third-party libraries
    # The pool warns about every connection attempt during an outage. jjq reports the calls that fail.
    logging.getLogger("psycopg.pool").setLevel(logging.ERROR)
    logging.getLogger("jjq").setLevel(level.upper())


def configure(settings: ServerSettings) -> None:
    """Send this process's logs to standard error, and the audit log to its file."""
    to_standard_error(settings.log_level)
    audit = logging.getLogger("jjq.audit")
    audit.setLevel(logging.INFO)  # regardless of log_level
    if settings.audit_log is not None:
        with files.translate_errors("write", settings.audit_log):
            # Reopens the file after log rotation.
            file_handler = logging.handlers.WatchedFileHandler(settings.audit_log, encoding="utf-8")
        file_handler.setFormatter(JsonLines())
        audit.handlers[:] = [file_handler]
        audit.propagate = False
