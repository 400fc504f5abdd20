"""Value parsers and options shared by several commands."""

import contextlib
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pyarrow as pa

from jjq.cli.parsing import option
from jjq.columns.type_names import parse_data_type
from jjq.errors import InvalidArgument


class _InputPath(click.Path):
    """A path, or a bucket's URL. A URL stays text, because a Path would change its slashes."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and re.match(r"(s3|gs|gcs|abfss?|hdfs|file)://", value):
            return value
        return super().convert(value, param, ctx)


INPUT = _InputPath(path_type=Path, readable=False)
FILE = click.Path(path_type=Path, readable=False)  # errors are reported when the file is opened
POSITION_HELP = (
    "an offset, -N for the last N records of each partition, earliest, latest, an ISO 8601 time with a zone, "
    "'-10 minutes', or one per partition as in 0=5,1=latest."
)


def integer(text: str, minimum: float = -math.inf) -> int:
    try:
        value = int(text)
    except ValueError:
        raise InvalidArgument(f"{text!r} is not an integer") from None
    if value < minimum:
        raise InvalidArgument(f"must be at least {minimum}, not {text}")
    return value


def non_negative(text: str) -> int:
    return integer(text, 0)


def positive(text: str) -> int:
    return integer(text, 1)


def or_none(parse: Callable[[str], Any]) -> Callable[[str], Any]:
    """Extend a parser to accept `none`, which removes a limit."""
    return lambda text: None if text.strip().lower() == "none" else parse(text)


def seconds(text: str, low: float = 0, high: float = math.inf) -> float:
    with contextlib.suppress(ValueError):
        if math.isfinite(value := float(text)) and low <= value <= high:
            return value
    allowed_text = f"from {low:g} to {high:g}" if high < math.inf else "such as 0 or 2.5"
    raise InvalidArgument(f"invalid duration {text!r}; use seconds {allowed_text}")


def timeout(text: str) -> float | None:
    """Parse a time to wait, which `none` makes unlimited."""
    try:
        value: float | None = or_none(seconds)(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error.message}, or none to wait forever") from None
    return value


def fraction(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < (value := float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)) <= 1:
            return value
    raise InvalidArgument(f"invalid fraction {text!r}; use a value such as 10% or 0.1")


def position(text: str) -> Any:
    """Parse a start or end position. `0=5,1=latest` gives one per partition."""
    if re.match(r"\s*\d+\s*=", text):
        positions: dict[int, Any] = {}
        for assignment in text.split(","):
            partition, separator, value = assignment.partition("=")
            if not separator or not partition.strip().isdecimal():
                raise InvalidArgument(f"invalid per-partition position {text!r}; use the form 0=5,1=latest")
            if int(partition) in positions:
                raise InvalidArgument(f"{text!r} names partition {int(partition)} twice")
            positions[int(partition)] = position(value.strip())
        return positions
    try:
        return int(text)
    except ValueError:
        return text


def column(text: str) -> pa.Field:
    name, separator, type_name = text.partition(":")
    if not separator or not name.strip():
        raise InvalidArgument(f"invalid column {text!r}; use name:type, for example delay:int32")
    return pa.field(name.strip(), parse_data_type(type_name))


yes_option = option("-y --yes", "Do not ask for confirmation.")
topic_filter = option("--topic TOPIC", "Include only this topic.")
partition_filter = option("--partition N", "Include only this partition.", integer)
exist_ok_option = option("--exist-ok", "Succeed if it already exists with the given settings.")
start_option = option("--start START", f"Where to start: {POSITION_HELP}", position, default="earliest")
count_option = option("-n --count N", "Maximum number of records.", positive, default=1)
timeout_option = option(
    "--timeout SECONDS",
    "Time to wait for a record, or none to wait forever. Exits with code 4 if no record arrives.",
    timeout,
    default="0",
)
