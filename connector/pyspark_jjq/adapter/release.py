"""The check that the adapter's jar and the Python that answers it come from the same release of jjq."""

import socket
import sys

from jjq import InvalidArgument
from jjq.base.release import VERSION

UNNAMED_RELEASE = "0.17.0 or earlier"  # those jars do not name their release
JAR_RELEASE_VARIABLE = "JJQ_JAR_RELEASE"  # the host passes the jar's release to its children in it


def check_jar_release(jar_release: str, jar: str = "Spark's jar") -> None:
    """Raise InvalidArgument unless a jar comes from this release."""
    if jar_release == VERSION:
        return
    raise InvalidArgument(
        f"{jar} is from jjq {jar_release}, but {sys.executable} on {socket.gethostname()} has jjq {VERSION}; install "
        "the newer release on the driver or Spark Connect server and on all executors, write the jar again with "
        "`jjq spark-jar` if you have installed one, and restart Spark",
        jar_release=jar_release,
        release=VERSION,
    )
