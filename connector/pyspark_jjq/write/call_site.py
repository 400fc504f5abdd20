"""Names the call that makes a write in a foreachBatch function, so that a restart can tell it from another one.

A name must stay the same when other lines of the function are edited, and when the rows differ. It is therefore built
from the identifiers and constants of each call on the stack, and not from line numbers or data.
"""

import dis
import functools
import hashlib
import inspect
import re
from types import CodeType
from typing import Any, NamedTuple

lazy from pyspark.sql import DataFrame

from jjq.base.imports import hide_lazy_imports

__dir__ = hide_lazy_imports(globals())

_LABEL_CHARS = 80  # characters of a name that are for error messages
_CONDITION = re.compile(r"^[ \t:+-]*((?:Filter|Join) .*)$", re.MULTILINE)
_UNSTABLE_TEXT = re.compile(r"(_\d+)?#\d+L?|(?<=rand\()-?\d+|(?<=randn\()-?\d+")  # expression IDs and random seeds


class _CallSite(NamedTuple):
    words: tuple[str, ...]
    earlier_twins: int  # calls with the same words, further up in the function
    is_in_loop: bool


def name_of_call(frame: DataFrame) -> str | None:
    """Return a name for the user's call that makes the current write. The name stays the same after a restart.

    Return None if Spark calls the write function directly, because the micro-batch then has only one write.
    """
    calls, is_thread = _user_calls()
    if not calls:
        return None
    fingerprint: list[object] = [(call.words, call.earlier_twins) for call in calls]
    # One call may make several writes here, so tell them apart by their DataFrames' filters and joins.
    if is_thread or any(call.is_in_loop for call in calls):
        fingerprint += [_UNSTABLE_TEXT.sub("", condition) for condition in _CONDITION.findall(_plan_text(frame))]
    digest = hashlib.sha256(repr(fingerprint).encode()).hexdigest()[:16]
    identifiers = [" ".join(filter(str.isidentifier, call.words)) for call in calls]
    label = " in ".join(identifiers)
    return f"{label[:_LABEL_CHARS]} ({digest})"


def _user_calls() -> tuple[list[_CallSite], bool]:
    """Return the user's calls on the stack between Spark's callback and this package, innermost first.

    Also return whether they run in a thread that PySpark's thread wrapper has started.
    """
    calls_inside_spark = 0
    is_thread = False
    frame = inspect.currentframe()
    call_sites: list[tuple[CodeType, int]] = []
    while frame is not None:
        package = str(frame.f_globals.get("__package__")).partition(".")[0]
        if package == "pyspark":
            calls_inside_spark = len(call_sites)
            is_thread = frame.f_globals.get("__name__") == "pyspark.util"
        elif package != "pyspark_jjq":
            call_sites.append((frame.f_code, frame.f_lasti))
        frame = frame.f_back
    return [_call_at(code, offset) for code, offset in call_sites[:calls_inside_spark]], is_thread


@functools.lru_cache(maxsize=256)
def _call_at(code: CodeType, offset: int) -> _CallSite:
    """Describe the call at a bytecode offset: its words, how many equal calls precede it, and if it is in a loop.

    This uses bytecode, because the source may be missing, as on Spark Connect, or replaced while the job runs.
    """
    steps = list(dis.get_instructions(code))
    call = [step for step in steps if step.offset <= offset][-1]
    words = _call_words(steps, call)
    earlier_calls = {
        _source_range(step): step
        for step in steps
        if step.opname.startswith("CALL") and _source_range(step) < _source_range(call)
    }
    twins = [step for step in earlier_calls.values() if _call_words(steps, step) == words]
    loops = (step for step in steps if "JUMP_BACKWARD" in step.opname and step.opname != "JUMP_BACKWARD_NO_INTERRUPT")
    is_in_loop = any(step.argval <= offset <= step.offset for step in loops)
    return _CallSite(words, len(twins), is_in_loop)


class _SourceRange(NamedTuple):
    """A range of source code, from one (line, column) to another."""

    start: tuple[int, int]
    end: tuple[int, int]


def _source_range(step: dis.Instruction) -> _SourceRange:
    line, end_line, column, end_column = step.positions or (0, 0, 0, 0)
    return _SourceRange(start=(line or 0, column or 0), end=(end_line or 0, end_column or 0))


def _call_words(steps: list[dis.Instruction], call: dis.Instruction) -> tuple[str, ...]:
    """The identifiers, strings and integers in the source range of a call."""
    start, end = _source_range(call)
    loads = (step for step in steps if step.opname.startswith("LOAD") and start <= _source_range(step).start <= end)
    values: list[object] = []
    for step in loads:
        if type(step.argval) is tuple:
            values.extend(step.argval)
        else:
            values.append(step.argval)
    return tuple(str(value) for value in values if type(value) in (str, int))


def _plan_text(frame: Any) -> str:
    """Return a DataFrame's analysed plan as text. PySpark's public `explain` only prints it."""
    if hasattr(type(frame), "_explain_string"):  # Spark Connect
        all_plans = str(frame._explain_string(extended=True))
        _, _, from_analyzed = all_plans.partition("== Analyzed")
        analyzed_plan, _, _ = from_analyzed.partition("== Optimized")
        return analyzed_plan
    return str(frame._jdf.queryExecution().analyzed().toString())
