"""Staged and rewritten files. Each is finished in a temporary directory, then uploaded under a new key."""

import contextlib
import functools
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from jjq.base import filesystem
from jjq.catalog.rows import staged_segment
from jjq.errors import JjqError, ObjectStoreUnavailable, StagedFileMissing
from jjq.format.codec import NO_TS
from jjq.format.sealed import SealedReader, SealedWriter, sealed_path
from jjq.model import Segment, StagedFile, StagedRows, TableSnapshot
from jjq.postgres import upload_owners
from jjq.postgres.commits import Commits
from jjq.postgres.driver import PostgresDriver
from jjq.storage.bucket import packs
from jjq.storage.bucket.cold import ColdStore, segment_key, staged_key
from jjq.storage.bucket.object_store import OWNER, ObjectStore
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.contracts import NO_OWNER, CommitBatch, CommitResult, FileOwner
from jjq.storage.reused_files import ReusedFile
from jjq.storage.upkeep import Rewrite
from jjq.system import files, scratch

_clean_up_once = functools.cache(scratch.remove_abandoned)  # maintenance may always run on another machine


class Bucket:
    """Moves sealed files between temporary directories and object storage."""

    def __init__(self, driver: PostgresDriver, cold: ColdStore) -> None:
        self._driver = driver
        self.objects = cold.objects
        self._recent_objects = cold.recent_objects
        self._temporary_dir = Path(tempfile.gettempdir())
        self._directories: dict[str, scratch.ScratchDirectory] = {}
        _clean_up_once()

    def scratch(self, name: str) -> Path:
        """Where a file is kept until it is uploaded."""
        return sealed_path(scratch.path_of(name), name)

    def writer(self, schema: pa.Schema, compression: str | None) -> SealedWriter:
        directory = scratch.ScratchDirectory()
        self._directories[directory.name] = directory
        writer = SealedWriter(directory.path, directory.name, schema, compression)
        writer.durable = False
        return writer

    def remove_scratch(self, name: str) -> None:
        if directory := self._directories.pop(name, None):
            directory.remove()

    def _upload(self, keys: dict[str, str], begin: Callable[[list[int]], None]) -> None:
        """Uploads finished files, given as keys by segment ID. `begin` takes their sizes, and adds their pending rows."""
        if not keys:
            return
        objects = self.objects()
        sizes = [self.scratch(name).stat().st_size for name in keys]
        objects.check_size(max(sizes))
        begin(sizes)
        objects.put_many({key: self.scratch(name) for name, key in keys.items()})
        for name in keys:
            self.remove_scratch(name)

    def upload_rewrites(self, keys: dict[str, str]) -> None:
        """Uploads rewritten files, given as keys by segment ID. They stay pending until a transaction adds them."""
        self._upload(keys, lambda sizes: self.begin_rewrites(keys, sizes))

    def begin_rewrites(self, keys: dict[str, str], sizes: list[int]) -> None:
        """Adds the pending rows of rewritten files, or of their aliases."""
        upload_owners.begin_rewrites(self._driver, list(keys.values()), list(keys), sizes)

    def upload_staged(self, staged: Sequence[StagedFile], owner: FileOwner) -> None:
        """Uploads each staged file as an object of its own."""
        keys = _keys_by_id(staged)

        def begin(sizes: list[int]) -> None:
            self._driver.rows("begin_uploads", keys=list(keys.values()), subjects=list(keys), sizes=sizes)
            upload_owners.record_owner(self._driver, staged, owner)

        self._upload(keys, begin)

    def upload_packed(self, staged: Sequence[StagedFile], owner: FileOwner) -> dict[str, StagedFile]:
        """Uploads staged files, and joins small ones into shared objects (packs).

        A packed file gets a new ID. Returns the packed files, keyed by their former IDs.
        """
        groups = packs.group_into_packs(staged)
        members = {
            file.uuid: member for group in groups for file, member in zip(group, packs.as_members(group), strict=True)
        }
        if not members:
            self.upload_staged(staged, owner)
            return {}
        stored_files = [members.get(file.uuid, file) for file in staged]
        keys = _keys_by_id(stored_files)
        sizes = [file.length for file in stored_files]
        self._driver.rows("begin_uploads", keys=list(keys.values()), subjects=list(keys), sizes=sizes)
        try:
            upload_owners.record_owner(self._driver, stored_files, owner)
            sources = {keys[file.uuid]: self.scratch(file.uuid) for file in staged if file.uuid not in members}
            sources |= {
                packs.object_of(staged_key(members[group[0].uuid])): self._join_into_pack(group) for group in groups
            }
            self.objects().put_many(sources)
        except BaseException:
            # Discard the uploads here, because the caller does not know their new IDs.
            with contextlib.suppress(JjqError):
                self.discard(keys)
            raise
        for file in staged:
            self.remove_scratch(file.uuid)
        return members

    def _join_into_pack(self, group: Sequence[StagedFile]) -> Path:
        """Appends the other files to the first."""
        path = self.scratch(group[0].uuid)
        with files.translate_errors("stage records in", self._temporary_dir), path.open("ab") as pack:
            pack.writelines(self.scratch(file.uuid).read_bytes() for file in group[1:])
        return path

    def discard(self, keys: dict[str, str]) -> None:
        """Gives up files, except those that have been committed."""
        for name in keys:
            self.remove_scratch(name)
        if keys:
            self._driver.scoped(min(keys)).run("abort_uploads", durable=True, keys=list(keys.values()))

    def discard_statement(self, statement_id: str) -> None:
        upload_owners.abort_statement(self._driver, statement_id)

    def with_objects[Result](self, read: Callable[[ObjectStore], Result]) -> Result:
        """Calls `read` with the object store, and again if it fails because another process has moved the data."""
        cached_store = self._recent_objects()
        try:
            return read(cached_store)
        except FileNotFoundError, ObjectStoreUnavailable:
            if (current_store := self.objects()).url == cached_store.url:
                raise
            return read(current_store)

    @contextlib.contextmanager
    def temporary_copy(self, key: str, name: str) -> Iterator[Path]:
        """Yields a temporary copy of an object. Raises FileNotFoundError or StoreError."""
        with scratch.ScratchDirectory() as directory:
            path = Path(directory, name)

            def download(objects: ObjectStore) -> None:
                source = objects.open(key)
                with files.translate_read_errors(path), path.open("wb") as file:
                    file.writelines(source.chunks())

            self.with_objects(download)
            yield path


def _keys_by_id(staged: Sequence[StagedFile]) -> dict[str, str]:
    return {file.uuid: staged_key(file) for file in staged}


def _alias_keys(source: Rewrite, rewrites: Sequence[Rewrite]) -> dict[str, str]:
    source_key = str(source.outputs[0].key)
    return {
        output.uuid: packs.alias_key(source_key, rewrite.topic_id, output.uuid)
        for rewrite in rewrites
        for output in rewrite.outputs
    }


class PostgresSink:
    """Implements `SegmentSink`."""

    takes_rows = True

    def __init__(self, bucket: Bucket, commits: Commits) -> None:
        self._bucket = bucket
        self._commits = commits

    def location(self, topic_id: str, partition: int) -> Path:
        return Path(tempfile.gettempdir())

    def create(
        self, topic_id: str, partition: int, schema: pa.Schema, compression: str | None, owner: FileOwner
    ) -> SealedWriter:
        return self._bucket.writer(schema, compression)

    def abandon(self, file: SealedWriter) -> None:
        with contextlib.suppress(OSError):
            file.abandon()
        self._bucket.remove_scratch(file.uuid)

    def offload(self, staged: Sequence[StagedFile], owner: FileOwner) -> None:
        self._bucket.upload_staged(staged, owner)

    def persist(self, staged: Sequence[StagedFile], owner: FileOwner = NO_OWNER) -> list[StagedFile]:
        local_files = [file for file in staged if filesystem.exists(self._bucket.scratch(file.uuid))]
        members = self._bucket.upload_packed(local_files, owner)
        return [members.get(file.uuid, file) for file in staged]

    def local_copy(self, file: StagedFile) -> contextlib.AbstractContextManager[Path]:
        return self._bucket.temporary_copy(_keys_by_id([file])[file.uuid], self._bucket.scratch(file.uuid).name)

    def open_staged(self, file: StagedFile, schema: pa.Schema) -> SealedReader:
        segment = replace(staged_segment(file, 0, NO_TS, 0), key=staged_key(file))
        return self._bucket.with_objects(lambda objects: ColdReader(objects, segment, schema))

    def commit(self, batch: CommitBatch) -> CommitResult:
        if not batch.is_checked:
            self.check(batch.staged)
        return self._commits.commit(batch)

    def check(self, staged: Sequence[StagedFile]) -> None:
        """Checks that new uploads have the right lengths. The commit itself checks that each is still pending."""
        if not (staged := [file for file in staged if not isinstance(file, StagedRows | ReusedFile)]):
            return
        objects = self._bucket.objects()
        keys = _keys_by_id(staged)
        sizes = objects.sizes(keys.values())
        for file in staged:
            if sizes[keys[file.uuid]] != file.length:
                if objects.size(OWNER) is None:
                    raise objects.unavailable("read", OWNER, "the bucket or prefix does not exist")
                path = objects.location(keys[file.uuid])
                raise StagedFileMissing(f"{path}: the staged file is gone or has changed; write it again", path=path)

    def are_committed(self, staged: Sequence[StagedFile]) -> bool:
        return self._commits.are_committed(staged)

    def discard(self, staged: Sequence[StagedFile]) -> None:
        self._bucket.discard(_keys_by_id([file for file in staged if not isinstance(file, StagedRows)]))

    def discard_statement(self, statement_id: str, topic_ids: Sequence[str]) -> None:
        self._bucket.discard_statement(statement_id)

    def create_rewrite(self, topic_id: str, partition: int, schema: pa.Schema, compression: str | None) -> SealedWriter:
        return self._bucket.writer(schema, compression)

    def persist_rewrites(self, rewrites: Sequence[Rewrite]) -> list[list[Segment]]:
        keys = {
            output.uuid: segment_key(rewrite.topic_id, rewrite.partition, output.uuid)
            for rewrite in rewrites
            for output in rewrite.outputs
        }
        self._bucket.upload_rewrites(keys)
        return [[replace(output, key=keys[output.uuid]) for output in rewrite.outputs] for rewrite in rewrites]

    def share_rewrite(self, source: Rewrite, rewrites: Sequence[Rewrite]) -> list[Rewrite]:
        keys = _alias_keys(source, rewrites)
        self._bucket.begin_rewrites(keys, [source.outputs[0].length] * len(keys))
        return [
            rewrite._replace(outputs=[replace(output, key=keys[output.uuid]) for output in rewrite.outputs])
            for rewrite in rewrites
        ]

    def discard_shared(self, source: Rewrite, rewrites: Sequence[Rewrite]) -> None:
        self._bucket.discard(_alias_keys(source, rewrites))

    def persist_snapshots(self, snapshots: Sequence[TableSnapshot]) -> list[TableSnapshot]:
        keys = {
            snapshot.uuid: segment_key(snapshot.topic_id, snapshot.partition, snapshot.uuid) for snapshot in snapshots
        }
        self._bucket.upload_rewrites(keys)
        return [replace(snapshot, key=keys[snapshot.uuid]) for snapshot in snapshots]

    def discard_rewrite(self, topic_id: str, partition: int, uuids: Sequence[str]) -> None:
        self._bucket.discard({name: segment_key(topic_id, partition, name) for name in uuids})
