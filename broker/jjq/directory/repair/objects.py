"""Restores the rows of large objects and their references, which a rebuilt or outdated catalog lacks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from jjq.directory.repair.directory import DirectoryRepair
from jjq.directory.storage import DirectoryStorage
from jjq.errors import ObjectStoreUnavailable


def restore_objects(
    store: DirectoryStorage, repair: DirectoryRepair, find: Callable[[set[str]], list[dict[str, Any]]]
) -> None:
    """`find` searches the records for references to the given hashes. Maintenance erases objects that have none."""
    rows = store.catalog.objects
    report = repair.report
    unlisted = {path.name: path for path in store.objects.unlisted(store.catalog)}
    digests = {*unlisted, *(digest for digest, *_ in rows.all())}
    if not digests or not (unlisted or report.rebuilt or rows.placeholders()):
        return
    try:
        records = find(digests)
    except ObjectStoreUnavailable as error:
        report.notes.append(f"the records of large objects were not searched for, so repair again later: {error}")
        return
    if report.lost or report.gone:
        for digest in unlisted.keys() - {each["hash"] for each in records}:
            repair.quarantine(unlisted.pop(digest), "its record may have been lost")
        repair.finish(store.catalog)
    rows.restore({digest: path.stat().st_size for digest, path in unlisted.items()}, records, store.now_us())
