"""Maintains the catalog rows that a read as of a past time depends on."""

from __future__ import annotations

import functools
import json

from jjq.base.clock import MINUTE_US
from jjq.catalog import commit_times
from jjq.catalog.base import Catalog
from jjq.catalog.removal_times import record_removal


def maintain(catalog: Catalog) -> None:
    """Thins out old commit times, and records the removals that older versions or a repair have made."""

    def update(topic_id: str, thin_before: int | None) -> None:
        with catalog.driver.scoped(f"history {topic_id}").write(durable=False) as tx:
            record_removal(tx, topic_id, catalog.driver.now_us())
            if thin_before is not None:
                tx.run("thin_commit_times", topic_id=topic_id, before=thin_before, minute=MINUTE_US)

    found = catalog.driver.rows("time_travel_work", recent=commit_times.RECENT_COMMITS)
    for topic_id, config, is_unrecorded, last_old in found:
        thin_before = None if commit_times.seeks_by_commit(json.loads(config)) else last_old
        if is_unrecorded or thin_before is not None:
            catalog.retry(functools.partial(update, topic_id, thin_before))
