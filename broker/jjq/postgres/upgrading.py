"""Raises a shared store's format to the latest, after which older versions refuse the store."""

from __future__ import annotations

import contextlib

from jjq.errors import InvalidArgument
from jjq.postgres import sql
from jjq.postgres.storage import PostgresStorage


def upgrade(url: str) -> tuple[int, int]:
    """Returns the format before and after. Raises InvalidArgument while a broker of an older version is running."""
    with contextlib.closing(PostgresStorage(url, None, create=False, read_only=False)) as storage:
        ((before,),) = storage.driver.rows("store_format")
        if before < sql.FORMAT:
            if outdated := storage.cluster.lacking("packs"):
                names = ", ".join(f"{next(iter(each.urls.values()), each.id)} ({each.version})" for each in outdated)
                raise InvalidArgument(
                    f"these brokers cannot use format {sql.FORMAT}: {names}; upgrade or stop them first"
                )
            storage.driver.upgrade()
            storage.driver.run("raise_store_format", durable=True, format=sql.FORMAT)
        return before, sql.FORMAT
