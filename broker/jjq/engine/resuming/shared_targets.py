"""Completes the advice to empty a target, if other queries have also written to it."""

from collections.abc import Sequence

from jjq.catalog.writers import all_last_batches
from jjq.history.queries import WrittenTopic
from jjq.storage.context import Context

_MAX_NAMED_WRITERS = 5


def other_writers_advice(context: Context, writer: str, targets: Sequence[WrittenTopic]) -> str:
    """Return the sentences to append to that advice, or nothing if `writer` is the only one."""
    table_ids = {target.origin for target in targets}
    steps = []
    for commit in all_last_batches(context.catalog.driver):
        shares_target = any(target.origin in table_ids for target in commit.query.info.targets)
        if shares_target and commit.writer != writer:
            steps.append(f"run `jjq writer reset {commit.writer}`")
    if not steps:
        return ""
    if len(steps) > _MAX_NAMED_WRITERS:
        steps[_MAX_NAMED_WRITERS:] = ["reset the target's other writers in `jjq writer list`"]
    return (
        f". Emptying the target also removes the rows of other writers, so stop their jobs first, {', '.join(steps)}, "
        "and start those jobs over in the same way"
    )
