"""Names the call that makes a write in a foreachBatch function, so that a restart can tell it from another one.

A name must stay the same when other lines of the function are edited, and when the rows differ. It is therefore built
from the identifiers and constants of each call on the stack, and not from line numbers or data.
"""

from __future__ import annotations

import dis
import functools
import hashlib
import inspect
import re
from types import CodeType
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_SHOWN = 80  # characters of a name that are for error messages
_CONDITION = re.compile(r"^[ \t:+-]*((?:Filter|Join) .*)$", re.MULTILINE)
_UNSTABLE = re.compile(r"(_\d+)?#\d+L?|(?<=rand\()-?\d+|(?<=randn\()-?\d+")  # expression IDs and random seeds


class _Call(NamedTuple):
    words: tuple[str, ...]
    earlier_twins: int  # calls with the same words, further up in the function
    is_in_loop: bool


def name_of_call(frame: DataFrame) -> str | None:
    """Return None if Spark called the write directly, as it is then the only one."""
    calls, is_thread = _user_calls()
    if not calls:
        return None
    parts: list[object] = [(call.words, call.earlier_twins) for call in calls]
    if is_thread or any(call.is_in_loop for call in calls):  # one call then makes several writes
        parts += [_UNSTABLE.sub("", each) for each in _CONDITION.findall(_plan(frame))]
    digest = hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
    shown = " in ".join(" ".join(filter(str.isidentifier, call.words)) for call in calls)
    return f"{shown[:_SHOWN]} ({digest})"


def _user_calls() -> tuple[list[_Call], bool]:
    """The calls between Spark's callback and this package, innermost first, and whether a thread started them."""
    inside = 0
    is_thread = False
    frame = inspect.currentframe()
    places: list[tuple[CodeType, int]] = []
    while frame is not None:
        package = str(frame.f_globals.get("__package__")).partition(".")[0]
        if package == "pyspark":
            inside = len(places)
            is_thread = frame.f_globals.get("__name__") == "pyspark.util"
        elif package != "pyspark_jjq":
            places.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return [_call_at(*place) for place in places[:inside]], is_thread


@functools.lru_cache(maxsize=256)
def _call_at(code: CodeType, offset: int) -> _Call:
    """Uses bytecode, because the source may be missing, as on Spark Connect, or replaced while the job runs."""
    steps = list(dis.get_instructions(code))
    current = [step for step in steps if step.offset <= offset][-1]
    words = _words(steps, current)
    earlier = {_span(step): step for step in steps if step.opname.startswith("CALL") and _span(step) < _span(current)}
    twins = sum(_words(steps, step) == words for step in earlier.values())
    loops = (step for step in steps if "JUMP_BACKWARD" in step.opname and step.opname != "JUMP_BACKWARD_NO_INTERRUPT")
    return _Call(words, twins, any(step.argval <= offset <= step.offset for step in loops))


def _span(step: dis.Instruction) -> tuple[tuple[int, int], tuple[int, int]]:
    line, end_line, column, end_column = (each or 0 for each in step.positions or (0, 0, 0, 0))
    return (line, column), (end_line, end_column)


def _words(steps: list[dis.Instruction], call: dis.Instruction) -> tuple[str, ...]:
    """The identifiers, strings and integers in the source range of a call."""
    start, end = _span(call)
    loads = (step for step in steps if step.opname.startswith("LOAD") and start <= _span(step)[0] <= end)
    values = (each for step in loads for each in (step.argval if type(step.argval) is tuple else [step.argval]))
    return tuple(str(each) for each in values if type(each) in (str, int))


def _plan(frame: Any) -> str:
    """PySpark's public `explain` only prints."""
    if hasattr(type(frame), "_explain_string"):  # Spark Connect
        return str(frame._explain_string(extended=True)).partition("== Analyzed")[2].partition("== Optimized")[0]
    return str(frame._jdf.queryExecution().analyzed().toString())
