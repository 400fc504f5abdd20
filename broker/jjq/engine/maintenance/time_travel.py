"""Maintains the catalog rows that a read as of a past time depends on."""

import functools

from jjq.base.clock import MINUTE_US
from jjq.catalog import commit_times, feed_versions
from jjq.catalog.base import Catalog
from jjq.catalog.removal_times import record_removal
from jjq.history.stored_config import StoredConfig


def maintain(catalog: Catalog) -> None:
    """Thins out old commit times, and records the removals of records that an older release or a repair has made.

    Also drops the table versions that were left behind when an older release deleted a table.
    """

    def update(topic_id: str, thin_before: int | None) -> None:
        with catalog.driver.scoped(f"history {topic_id}").write(durable=False) as tx:
            record_removal(tx, topic_id, catalog.driver.now_us())
            if thin_before is not None:
                tx.run("thin_commit_times", topic_id=topic_id, before=thin_before, minute=MINUTE_US)

    # Read the table IDs before the topics, so that a table created in between is not mistaken for an orphan.
    orphaned_table_ids = {table_id for (table_id,) in catalog.driver.rows("version_origins")}
    topic_rows = catalog.driver.rows("time_travel_work", recent=commit_times.RECENT_COMMITS)
    for topic_id, config, is_unrecorded, last_old_commit in topic_rows:
        stored = StoredConfig.parse(config)
        orphaned_table_ids.discard(stored.state.tenure.origin or topic_id)
        thin_before = None if commit_times.seeks_by_commit(stored.settings) else last_old_commit
        if is_unrecorded or thin_before is not None:
            catalog.retry(functools.partial(update, topic_id, thin_before))
    for table_id in orphaned_table_ids:
        catalog.driver.run("drop_versions", durable=False, origin=table_id)
    if orphaned_table_ids:
        catalog.driver.run("drop_lost_feed_versions", durable=False)
    feed_versions.maintain(catalog.driver)
