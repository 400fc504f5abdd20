"""Raises a shared store's format to the latest, after which older versions refuse the store."""

from __future__ import annotations

import contextlib

from jjq.errors import InvalidArgument
from jjq.postgres import sql
from jjq.postgres.storage import PostgresStorage


def upgrade(url: str) -> tuple[int, int]:
    """Upgrades a store to the latest format, and returns its old and new format numbers.

    Raises InvalidArgument while a broker of an older release is running.
    """
    with contextlib.closing(PostgresStorage(url, None, create=False, read_only=False)) as storage:
        ((old_format,),) = storage.driver.rows("store_format")
        if old_format < sql.FORMAT:
            if old_brokers := storage.cluster.brokers_lacking("packs"):
                names = ", ".join(
                    f"{next(iter(broker.urls.values()), broker.id)} ({broker.version})" for broker in old_brokers
                )
                raise InvalidArgument(
                    f"these brokers cannot use format {sql.FORMAT}: {names}; upgrade or stop them first"
                )
            storage.driver.upgrade()
            storage.driver.run("raise_store_format", durable=True, format=sql.FORMAT)
        return old_format, sql.FORMAT
