"""Settings that only earlier releases accept, for tests of the topics that still have them."""

from contextlib import AbstractContextManager
from unittest import mock


def allowing_keyed_retention() -> AbstractContextManager[object]:
    """Let the stores and brokers of this process give a keyed topic a retention, as releases up to 0.17.0 did."""
    return mock.patch("jjq.engine.topics.check_keyed_retention")
