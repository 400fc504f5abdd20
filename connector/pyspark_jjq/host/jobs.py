"""Runs the parts of a large correction as a Spark job, in the middle of a driver's request. See RewriteJob.java."""

import contextlib
import functools
import pickle
from collections.abc import Callable, Sequence
from typing import NamedTuple

from jjq import JjqError, Store
from jjq.plans.work import run_payload, using_cluster
from pyspark_jjq.host.link import Link, Message
from pyspark_jjq.stores import DriverPath, open_store


class _Location(NamedTuple):
    path: str
    driver_path: DriverPath | None

    def open(self) -> Store:
        if self.driver_path is not None:
            self.driver_path.check_visible(self.path)
        return open_store(self.path)


def using_executors(link: Link, find_path: Callable[[], str]) -> contextlib.AbstractContextManager[None]:
    """Let the corrections in a block send their parts to the executors. `find_path` returns the store's location."""
    return using_cluster(functools.partial(_run_job, link, find_path))


def _run_job(link: Link, find_path: Callable[[], str], payloads: Sequence[bytes]) -> list[bytes]:
    path = find_path()
    outcome = link.ask_for_job([pickle.dumps(_Location(path, DriverPath.of(path))), *payloads])
    if outcome.value["operation"] == "failed":
        raise JjqError("a Spark job of this statement failed, so nothing was written")  # the JVM raises the cause
    return [reply.to_pybytes() for reply in outcome.attachments]


def run_task(message: Message) -> Message:
    return Message(None, [run_payload(message.load(0).open, message.attachments[1].to_pybytes())])
