"""Lets a caller of `Table` tell a conflict with another writer from a mistake."""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

from pyspark.errors import AnalysisException

from jjq import CommitConflict, TopicDeleted

# The catalog's errors begin with their class. The second means that the table was replaced while Spark planned.
_PREFIXES = tuple(f"{kind.__module__}.{kind.__name__}: " for kind in (CommitConflict, TopicDeleted))


@contextlib.contextmanager
def reporting_conflicts() -> Iterator[None]:
    """Make Spark's error for a conflict a `CommitConflict` too. It can decorate a function."""
    try:
        yield
    except AnalysisException as error:
        text = str(error)
        if text.startswith(_PREFIXES):
            spark_class: Any = type(error)
            error.__class__ = _conflict_class(spark_class)
            vars(error).update(message=text.partition(": ")[2].splitlines()[0], details={})
        raise


@functools.cache
def _conflict_class(spark_class: Any) -> type[Any]:
    """Return a subclass of the AnalysisException of classic Spark or of Spark Connect."""
    return type(CommitConflict.__name__, (spark_class, CommitConflict), {"__module__": __name__})
