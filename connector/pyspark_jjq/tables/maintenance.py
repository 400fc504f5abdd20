"""`Table.optimize` and `Table.vacuum`."""

import functools
import logging
from collections.abc import Sequence

from pyspark.sql import DataFrame

from jjq import InvalidArgument
from jjq.base.checks import check_bool, short_repr
from pyspark_jjq.tables import results
from pyspark_jjq.tables.catalog_name import CatalogName

log = logging.getLogger("jjq.spark")


class OptimizeBuilder:
    """The result of `Table.optimize`."""

    def __init__(self, name: CatalogName) -> None:
        self._name = name

    def where(self, partitionFilter: str) -> OptimizeBuilder:
        """Return the builder. Maintenance covers these partitions and all others, but rewrites only small files."""
        if not isinstance(partitionFilter, str):
            raise InvalidArgument(f"partitionFilter must be SQL text, not {short_repr(partitionFilter)}")
        return self

    def executeCompaction(self) -> DataFrame:
        """Run maintenance, and merge all of the table's small files. Return how many files were added and removed."""
        report = self._name.call("optimize")  # a repeat is harmless
        for problem in report["problems"]:
            log.warning("the maintenance of table %s is incomplete: %s", self._name.sql, problem)
        metrics = {"numFilesAdded": report["added_files"], "numFilesRemoved": report["removed_files"]}
        return results.to_frame(self._name.spark, results.OPTIMIZE, [{"metrics": metrics}])

    def executeZOrderBy(self, *cols: str | Sequence[str]) -> DataFrame:
        """Like `executeCompaction`. It warns once that the rows keep their order."""
        _warn_once(
            f"table {self._name.sql} is not Z-ordered, because its rows keep their order; its small files are merged. "
            "Filters skip files by their minimum and maximum values, so sort the rows before you write them"
        )
        return self.executeCompaction()


def vacuum(name: CatalogName, retention_hours: float | None, force: bool) -> DataFrame:
    """Run `Store.vacuum`, and return the copies that it names."""
    is_number = isinstance(retention_hours, int | float) and not isinstance(retention_hours, bool)
    if retention_hours is not None and not (is_number and 0 <= retention_hours < float("inf")):
        raise InvalidArgument(f"retentionHours must be a number from 0 up, not {short_repr(retention_hours)}")
    report = name.call("vacuum", hours=retention_hours, force=check_bool(force, "force"))  # a repeat is harmless
    if report["stranded"]:
        log.warning("the vacuum of table %s erased changes that %s needed", name.sql, ", ".join(report["stranded"]))
    return results.to_frame(name.spark, results.VACUUM, report["copies"])


@functools.lru_cache(1024)
def _warn_once(message: str) -> None:
    log.warning("%s", message)
