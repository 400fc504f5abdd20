"""Error reporting that shows jjq's message without the traceback of the process that raised it."""

import os
import traceback
from collections.abc import Callable
from contextlib import ContextDecorator
from types import TracebackType

from jjq.base.imports import hide_lazy_imports
lazy from jjq import JjqError

__dir__ = hide_lazy_imports(globals())

_WORKER_PREFIX = "PYTHON_WORKER_FACTORY_"  # of the variables that Spark sets for its workers, but not for a driver


class message_first(ContextDecorator):  # noqa: N801 - used like a function
    """Decorator and context manager for the methods that Spark calls."""

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        if error is not None and _reword(error) and is_spark_worker():
            os.environ["SPARK_HIDE_TRACEBACK"] = "1"  # the worker exits after it has reported the error


def is_spark_worker() -> bool:
    return any(name.startswith(_WORKER_PREFIX) for name in os.environ)


def describe_error(error: BaseException) -> str:
    """The error's class and message. A traceback follows if it is not one of jjq's errors."""
    details = [] if _reword(error) else traceback.format_exception(error)
    return "".join([*traceback.format_exception_only(error), *details])


def rewrite_spark_error(error: Exception, rewrite: Callable[[str], str]) -> None:
    """Change the text of an AnalysisException, and keep its class and condition."""
    attribute = "_desc" if hasattr(error, "_desc") else "_message"  # of classic Spark and of Spark Connect
    setattr(error, attribute, rewrite(getattr(error, attribute)))


def _reword(error: BaseException) -> bool:
    """Word the advice of a jjq error for Spark. Return whether it is one."""
    if isinstance(error, JjqError) and (message := error.message_for("spark")) != error.message:
        error.message = message
        error.args = (message,)
    return isinstance(error, JjqError)
