"""The checks of `verify` that apply to the store directory instead of to records."""

from collections.abc import Sequence
from pathlib import Path

from jjq.base import filesystem
from jjq.base.checks import counted
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.directory import layout, topic_file
from jjq.directory.inventory import in_use, unknown_files
from jjq.directory.objects import ObjectFiles
from jjq.directory.outdated import newer_definition, newer_files
from jjq.errors import StoreError
from jjq.model import TopicRow
from jjq.reports import RESTORE_OR_REPAIR, RUN_REPAIR, Problem, VerifyReport


class DirectoryInspection:
    """Implements `Inspection`."""

    catalog_advice = RUN_REPAIR

    def __init__(self, root: Path, catalog: Catalog, report: VerifyReport) -> None:
        self._root = root
        self._catalog = catalog
        self._report = report
        self._add_problem = report.problems.append
        self.catalog_location = str(self._root / layout.CATALOG)

    def check_catalog(self) -> bool:
        """Returns False if the catalog was removed or replaced after the store was opened."""
        path = self.catalog_location
        if layout.catalog_is_lost(self._root) and filesystem.exists(self._root / layout.IDENTITY):
            self._add_problem(Problem("catalog", f"{path} is missing", RUN_REPAIR, path=path))
            return False
        try:
            self._catalog.check_not_replaced()
        except StoreError as error:
            raise_unless_damage(error)
            if "errno" not in error.details:
                raise
            # Repair is not advised, because the directory may now hold a different store.
            message, _, advice = error.message.partition("; ")
            self._add_problem(Problem("catalog", message, (advice or "open it again").capitalize(), path=path))
            return False
        return True

    def check_topic(self, topic: TopicRow, rows: Sequence[PartitionRow]) -> None:
        """Reports a missing or outdated topic file, and any missing partition directory."""
        path = str(topic_file.path_of(self._root, topic.id))
        if topic_file.read(self._root, topic.id) is None:
            advice = "Run `jjq maintain` to rewrite it"
            self._add_problem(Problem("topic_file", f"{path} is missing or damaged", advice, topic.name, path=path))
        elif topic_file.differs(self._root, self._catalog, topic) and not newer_definition(
            self._root, self._catalog, topic.id
        ):
            self._report.notes.append(f"{path} is older than the catalog; `jjq maintain` brings it up to date")
        for row in rows:
            directory = self._root / layout.partition_key(topic.id, row.partition)
            # A partition's directory is created before its catalog row and removed after it, so it must exist.
            if not filesystem.is_dir(directory):
                self._catalog.partition(topic.id, row.partition)  # raises if the topic was just deleted
                message = f"the directory {directory} of topic {topic.name!r} is missing"
                self._add_problem(
                    Problem("missing", message, RESTORE_OR_REPAIR, topic.name, row.partition, str(directory))
                )

    def check_inventory(self) -> None:
        self._report.problems += newer_files(self._root, self._catalog)
        if unlisted_paths := ObjectFiles(self._root).unlisted_paths(self._catalog):
            message = f"the catalog lacks {counted(len(unlisted_paths), 'large object')}, such as {unlisted_paths[0]}"
            self._add_problem(Problem("catalog", message, RUN_REPAIR, path=str(unlisted_paths[0])))
        for key in self._catalog.garbage():
            if in_use(self._catalog, key):
                self._add_problem(Problem("row", f"{key} is in use but marked for removal", RUN_REPAIR, path=key))
        self._report.unknown += unknown_files(self._root, self._catalog)
