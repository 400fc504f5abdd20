"""The warning for a query with resumeWriter whose sink records no source offsets.

A source notices that after a finished micro-batch. Spark does not call it again if the run has only one, so jjq's sink
warns too. A sink that cannot read the checkpoint does not see the option, and learns of it from a file on the driver.
"""

import contextlib
import hashlib
import logging
from pathlib import Path

import pyspark

log = logging.getLogger("jjq.spark")

_NO_MARKER = (OSError, AssertionError)  # SparkFiles asserts that Spark has started this process


def expect_offsets(writer: str) -> None:
    """Tell this application's sinks that a source relies on the offsets of `writer`."""
    with contextlib.suppress(*_NO_MARKER):
        _marker_path(writer).touch()


def warn_if_expected(writer: str) -> None:
    """Warn once for each call of `expect_offsets`."""
    with contextlib.suppress(*_NO_MARKER):
        _marker_path(writer).unlink()
        warn_of_no_offsets(writer)


def warn_of_no_offsets(writer: str) -> None:
    log.warning(
        "this query cannot recover from a lost checkpoint: it has finished a micro-batch, but resumeWriter %r "
        'has no offsets. Write to the same store with writeStream.format("jjq") or toTable and that writerId, '
        "after pyspark_jjq.register(spark), or remove the option",
        writer,
    )


def _marker_path(writer: str) -> Path:
    """Return a path in the directory that Spark removes when the application ends."""
    digest = hashlib.sha256(writer.encode()).hexdigest()
    directory = Path(pyspark.SparkFiles.getRootDirectory())
    if directory.parent.name.startswith("userFiles-"):  # Spark gives sources and sinks different subdirectories
        directory = directory.parent
    return directory / f".jjq-resume-{digest}"
