"""Loads the archived segments that subscribers will read next, when a broker starts.

`Subscriber.sleep` saves the cursors in the catalog. A subscriber is asleep until `wakeup`, or until its cursors differ
from the saved ones, so that a pop has nothing to clear.
"""

import contextlib
import json

from jjq.catalog.meta_keys import Meta
from jjq.errors import JjqError
from jjq.storage.context import Context


def set_asleep(context: Context, subscriber_id: str, asleep: bool) -> None:
    if context.read_only or context.cold.settings() is None:
        return
    if asleep and (cursors := context.catalog.cursors(subscriber_id)):
        context.catalog.set_meta(Meta.ASLEEP.key(subscriber_id), json.dumps(cursors), durable=False)
    elif context.catalog.meta(Meta.ASLEEP.key(subscriber_id)):
        context.catalog.set_meta(Meta.ASLEEP.key(subscriber_id), "", durable=False)


def warm(context: Context) -> None:
    """Starts to prefetch the archived segment at each cursor of each subscriber that is not asleep.

    It does not wait for the downloads, so that an unreachable bucket does not delay the broker's start.
    """
    catalog = context.catalog
    for subscriber in catalog.subscribers() if context.cold.settings() else ():
        cursors = catalog.cursors(subscriber.id)
        if catalog.meta(Meta.ASLEEP.key(subscriber.id)) == json.dumps(cursors):
            continue
        with contextlib.suppress(JjqError):  # the subscriber's next read reports it
            reader = context.reader(subscriber.topic_id, subscriber.topic)
            for partition, (offset, _) in cursors.items():
                is_archived = any(
                    segment.key for segment in catalog.segments(subscriber.topic_id, partition, offset, offset + 1)[1]
                )
                if is_archived:
                    context.hot.pins(subscriber.name).prefetch(reader, partition, offset, 1)
