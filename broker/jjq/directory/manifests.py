"""Removes the commit manifests that repair no longer needs, at a cost that does not grow with idle writers.

A manifest is needed while its files are live, and while its writer remembers the batch. Those with only the second
reason move to a folder for their writer, which is read again only after that writer has committed or was reset.
Those of a replaced topic that a `history` keeps move to a folder for that topic, and return when it is deleted.
"""

import contextlib
import functools
import hashlib
from pathlib import Path

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.base.names import is_earlier
from jjq.catalog.base import Catalog
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import REMEMBERED_BATCHES, last_batch
from jjq.config import GRACE_US
from jjq.directory import layout, sidecars
from jjq.directory.partitions import Logs
from jjq.model import is_id
from jjq.reports import MaintenanceReport
from jjq.system import files

SWEEP_AFTER = 500  # new manifests that do not wait for the hourly pass
_SWEPT_RESET = Meta.SWEPT_WRITER_RESET.key()
_REMAINING_COUNT = Meta.REMAINING_MANIFESTS.key()


def _topic_folder(root: Path, topic_id: str) -> Path:
    return root / layout.WRITER_MANIFESTS / topic_id


def return_manifests(root: Path, topic_id: str) -> None:
    """Gives a deleted topic's manifests back to the sweep, since their writers may still remember them."""
    folder = _topic_folder(root, topic_id)
    if filesystem.is_dir(folder):
        for path in filesystem.entries(folder):
            files.replace(path, root / layout.MANIFESTS / path.name)
        files.sync_dir(root / layout.MANIFESTS)
        files.remove_dir(folder)


class ManifestSweep:
    """One pass over the manifests. The caller holds the maintenance lock."""

    def __init__(self, root: Path, catalog: Catalog, logs: Logs, report: MaintenanceReport) -> None:
        self._root = root
        self._catalog = catalog
        self._logs = logs
        self._report = report
        self._last_batch = functools.cache(functools.partial(last_batch, catalog.driver))
        self._is_kept = functools.cache(self._is_kept_by_history)

    def run_if_many(self) -> None:
        """Runs the sweep early if many commit manifests have accumulated.

        Frequent commits, such as Kafka's transactions, leave thousands in an hour. The threshold grows with the number
        of manifests that the last such sweep had to keep.
        """
        count = self._count_manifests()
        if count >= SWEEP_AFTER and count >= SWEEP_AFTER + 2 * int(self._catalog.meta(_REMAINING_COUNT) or 0):
            self.run()
            self._catalog.set_meta(_REMAINING_COUNT, str(self._count_manifests()), durable=False)

    def _count_manifests(self) -> int:
        return len(filesystem.entries(self._root / layout.MANIFESTS))

    def run(self) -> None:
        """Removes the commit manifests that repair no longer needs.

        A manifest is needed while its files are live or its writer remembers its batch. Manifests with only the second
        reason move to a folder for their writer, which is swept only after that writer commits or is reset.
        """
        reset = self._catalog.meta(Meta.WRITER_RESET.key())
        folders = set[Path]()
        # Maps each manifest of a remembered batch to its writer's folder.
        folder_by_path: dict[Path, Path] = {}
        topic_folder_by_path: dict[Path, Path] = {}
        for path, manifest in sidecars.manifests_in(self._root / layout.MANIFESTS):
            if not is_id(path.stem):
                continue
            if manifest.writer is not None:
                folders.add(self._writer_folder(manifest.writer[0]))
            topic_ids = sorted({file.topic_id for file in manifest.segments})
            if len(topic_ids) == 1 and self._is_kept(topic_ids[0]) and self._has_files(manifest):
                topic_folder_by_path[path] = _topic_folder(self._root, topic_ids[0])
                continue
            if manifest.writer is not None and self._is_remembered(manifest):
                folder_by_path[path] = self._writer_folder(manifest.writer[0])
                continue
            # An empty batch takes no lock, so a recent one may still be committing.
            if self._is_spent(manifest) and (manifest.segments or now_us() - layout.modified_us(path) >= GRACE_US):
                self._remove(path)
        self._move_to_folders(topic_folder_by_path)
        for path in filesystem.entries(self._root / layout.MANIFESTS):
            # A blank manifest never led to a commit, because a commit begins only once its manifest is durable.
            with contextlib.suppress(FileNotFoundError):
                if is_id(path.stem) and now_us() - layout.modified_us(path) >= GRACE_US and layout.is_blank(path):
                    self._remove(path)
        if was_reset := reset != self._catalog.meta(_SWEPT_RESET):
            live_folders = {self._writer_folder(writer.id) for writer in self._catalog.writers()}
            folders |= set(filesystem.entries(self._root / layout.WRITER_MANIFESTS)) - live_folders
        for folder in sorted(folders):
            self._sweep_folder(folder)
        if was_reset and reset is not None:
            self._catalog.set_meta(_SWEPT_RESET, reset, durable=False)
        # With only a few manifests, reading them in each sweep costs less than moving them.
        if len(folder_by_path) > REMEMBERED_BATCHES:
            self._move_to_folders({path: folder for path, folder in folder_by_path.items() if self._can_move(path)})

    def _is_kept_by_history(self, topic_id: str) -> bool:
        topic = self._catalog.topic_by_id(topic_id)
        if topic is None or not is_earlier(topic.name):
            return False
        return self._catalog.meta(Meta.DORMANT_UNDER.key(topic.table_id)) is not None

    def _writer_folder(self, writer_id: str) -> Path:
        return self._root / layout.WRITER_MANIFESTS / hashlib.sha256(writer_id.encode()).hexdigest()[:32]

    def _sweep_folder(self, folder: Path) -> None:
        for path, manifest in sidecars.manifests_in(folder):
            if is_id(path.stem) and not self._is_remembered(manifest) and not self._has_files(manifest):
                self._remove(path)
        if filesystem.is_dir(folder) and not filesystem.entries(folder):
            with contextlib.suppress(OSError):
                files.remove_dir(folder)

    def _can_move(self, path: Path) -> bool:
        return (manifest := sidecars.read_manifest(path)) is not None and self._is_spent(manifest)

    def _move_to_folders(self, folders: dict[Path, Path]) -> None:
        """Durably moves manifests. `folders` maps each manifest's path to its destination."""
        if not (targets := sorted(set(folders.values()))):
            return
        for folder in targets:
            files.make_dirs(folder, within=self._root)
        for name in (layout.WRITER_MANIFESTS, layout.MANIFESTS):
            files.sync_dir(self._root / name)
        for path, folder in folders.items():
            files.replace(path, folder / path.name)
        for folder in targets:
            files.sync_dir(folder)

    def _remove(self, path: Path) -> None:
        files.unlink(path)
        self._report.manifests += 1

    def _is_remembered(self, manifest: sidecars.Manifest) -> bool:
        if manifest.writer is None:
            return False
        last_batch_id = self._last_batch(manifest.writer[0])
        return last_batch_id is not None and manifest.writer[1] > last_batch_id - REMEMBERED_BATCHES

    def _is_spent(self, manifest: sidecars.Manifest) -> bool:
        """Whether a commit has ended and none of its files is live."""
        if self._has_files(manifest):
            return False
        # A commit holds its partition locks from before the manifest until after the catalog transaction, so taking
        # each lock waits for it.
        for topic_id, partition in sorted({(file.topic_id, file.partition) for file in manifest.segments}):
            if self._catalog.topic_by_id(topic_id) is not None:
                with self._logs[topic_id, partition].exclusive_lock():
                    pass
        return not self._has_files(manifest)

    def _has_files(self, manifest: sidecars.Manifest) -> bool:
        return any(
            self._catalog.segment(file.segment.uuid) is not None or self._is_uncatalogued(file)
            for file in manifest.segments
        )

    def _is_uncatalogued(self, file: sidecars.CommittedSegment) -> bool:
        """Whether a committed file without a row still exists and is not garbage.

        The catalog has then been replaced, and only the manifest can tell repair where the records belong.
        """
        key = f"{layout.partition_key(file.topic_id, file.partition)}/{layout.data_name(file.segment)}"
        if not filesystem.exists(path := self._root / key) or filesystem.exists(path.with_suffix(layout.JSON)):
            return False
        return not self._catalog.is_garbage(key) and not self._catalog.is_garbage(layout.topic_key(file.topic_id))
