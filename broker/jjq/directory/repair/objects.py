"""Restores the rows of large objects and their references, which a rebuilt or outdated catalog lacks."""

from collections.abc import Callable
from typing import Any

from jjq.directory.repair.directory import DirectoryRepair
from jjq.directory.storage import DirectoryStorage
from jjq.errors import ObjectStoreUnavailable


def restore_objects(
    store: DirectoryStorage, repair: DirectoryRepair, find: Callable[[set[str]], list[dict[str, Any]]]
) -> None:
    """Adds the large objects that are on disk but not in the catalog, and rebuilds the references to objects.

    `find` searches the records for references to the given hashes. Maintenance erases objects without a reference, so
    if records were lost, unlisted objects without one are quarantined instead.
    """
    rows = store.catalog.objects
    report = repair.report
    unlisted_paths = {path.name: path for path in store.objects.unlisted_paths(store.catalog)}
    digests = {*unlisted_paths, *(digest for digest, *_ in rows.all())}
    if not digests or not (unlisted_paths or report.rebuilt or rows.placeholders()):
        return
    try:
        records = find(digests)
    except ObjectStoreUnavailable as error:
        report.notes.append(f"the records of large objects were not searched for, so repair again later: {error}")
        return
    if report.lost or report.gone:
        for digest in unlisted_paths.keys() - {record["hash"] for record in records}:
            repair.quarantine(unlisted_paths.pop(digest), "its record may have been lost")
        repair.finish(store.catalog)
    rows.restore({digest: path.stat().st_size for digest, path in unlisted_paths.items()}, records, store.now_us())
