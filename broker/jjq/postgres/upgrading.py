"""Raises a shared store's format.

Every release checks the format when it opens the store, and again in each write. An earlier one that is still running
is therefore fenced. Its brokers would then fail all their clients, so the upgrade is refused while one is alive.
"""

import json

from jjq.errors import StoreFormat
from jjq.postgres import sql
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.heartbeats import LIFETIME_S
from jjq.storage.cluster import BROKERS, describe_earlier_brokers


class SharedUpgrade:
    """Implements `FormatUpgrade`."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver

    def stored_format(self) -> int:
        return int(self._driver.rows("store_format")[0][0])

    def is_done(self) -> bool:
        self._driver.seen_format.number = self.stored_format()
        return self._driver.seen_format.number >= sql.FORMAT

    def run(self) -> None:
        self._driver.upgrade()
        self._driver.retry(self._raise_format)
        self._driver.seen_format.number = sql.FORMAT

    def _raise_format(self) -> None:
        with self._driver.write() as tx:
            if tx.rows("store_format")[0][0] == sql.FORMAT:
                return
            bodies = [json.loads(body) for _, body in tx.rows("live_members", scope=BROKERS)]
            if names := describe_earlier_brokers(bodies, sql.FORMAT):
                raise StoreFormat(
                    f"the store at {self._driver.database.url.location} has brokers of an earlier release, so this one "
                    f"cannot raise it to format {sql.FORMAT} and write to it; stop or upgrade {names}. A killed broker "
                    f"counts for {LIFETIME_S:.0f} s"
                )
            tx.run("raise_store_format", format=sql.FORMAT)
