"""An operator's consent that a writer's next commit may leave a gap or repeat rows."""

import json
from typing import NamedTuple

from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import last_batch
from jjq.storage.context import Context


class _Acceptance(NamedTuple):
    last_batch: int | None  # the consent ends with the next one
    given_at: int


def accept(context: Context, writer: str) -> None:
    acceptance = _Acceptance(last_batch(context.catalog.driver, writer), context.now_us())
    context.catalog.set_meta(Meta.ACCEPTED.key(writer), json.dumps(acceptance))


def is_accepted(context: Context, writer: str, caused_at: int) -> bool:
    """Return whether the consent is unused, and was given after the event that needs it."""
    acceptance_json = context.catalog.meta(Meta.ACCEPTED.key(writer))
    if acceptance_json is None:
        return False
    acceptance = _Acceptance(*json.loads(acceptance_json))
    return acceptance.given_at >= caused_at and acceptance.last_batch == last_batch(context.catalog.driver, writer)
