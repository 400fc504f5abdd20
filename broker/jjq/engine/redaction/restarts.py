"""Starts a redaction, and starts it again if its topic is corrected before it ends."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator

from jjq.access.by_name import by_name
from jjq.api.backend import RedactionStep
from jjq.api.topic import Topic
from jjq.engine.redaction.run import Redaction, await_pending_transactions
from jjq.engine.topic_log import find_topic
from jjq.filters.value_lists import sql_of
from jjq.model import Where
from jjq.storage.context import Context


def redaction_steps(
    context: Context, name: str, where: Where, columns: list[str] | None, only_count: bool, authorize: object = None
) -> Iterator[RedactionStep]:
    """Checks the request, and returns the steps that carry it out.

    A restart finds only the records that still have values, so the steps count each record once.
    """
    open_topic = functools.partial(find_topic, context)

    def start(find: Callable[[str], Topic]) -> Iterator[RedactionStep]:
        if not only_count:
            await_pending_transactions(context, find(name), where, columns)
        return Redaction(context, find(name), where, columns).steps(only_count)

    if "_offset" in sql_of(where).lower():  # in a corrected topic, the same offsets may belong to other records
        return start(open_topic)
    first_steps = by_name(open_topic, start)
    if only_count:  # a restart would count the same records again
        return first_steps
    running_steps: Iterator[RedactionStep] | None = first_steps

    def next_step(find: Callable[[str], Topic]) -> RedactionStep | None:
        nonlocal running_steps
        steps = running_steps or start(find)
        # If the step fails, this stays None, so that the next attempt starts the redaction again.
        running_steps = None
        step = next(steps, None)
        running_steps = steps
        return step

    def all_steps() -> Iterator[RedactionStep]:
        while (step := by_name(open_topic, next_step)) is not None:
            yield step

    return all_steps()
