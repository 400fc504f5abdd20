"""Records whether a statement or a rewrite has begun a pending upload, as a file's marker does in a directory."""

from collections.abc import Sequence

from jjq.catalog.base import Catalog
from jjq.catalog.writers import has_committed
from jjq.history.writer_names import WriterName
from jjq.model import StagedFile
from jjq.postgres.driver import PostgresDriver
from jjq.storage.bucket.cold import staged_key
from jjq.storage.contracts import FileOwner
from jjq.storage.upkeep import PendingUpload


def record_owner(driver: PostgresDriver, files: Sequence[StagedFile], owner: FileOwner) -> None:
    """Call it before the first byte is sent, because the task may be killed during the upload."""
    if owner.statement_id is None or not files:
        return
    writer_id, batch_id = owner.batch or (None, None)
    driver.upgrade()
    driver.rows(
        "add_upload_owners",
        keys=[staged_key(file) for file in files],
        topic_ids=[file.topic_id for file in files],
        statement_id=owner.statement_id,
        writer_id=writer_id,
        batch_id=batch_id,
    )


def begin_rewrites(driver: PostgresDriver, keys: Sequence[str], subjects: Sequence[str], sizes: Sequence[int]) -> None:
    """Adds the pending rows of files that have copies of their topics' records, so that a vacuum can find them."""
    driver.upgrade()
    driver.rows("begin_rewrites", keys=keys, subjects=subjects, sizes=sizes)


def list_pending(driver: PostgresDriver) -> list[PendingUpload]:
    driver.upgrade()
    return [
        PendingUpload(key, began_at, is_rewrite, has_writer=writer_id is not None)
        for key, began_at, is_rewrite, writer_id in driver.rows("pending_uploads_with_owners")
    ]


def abort_statement(driver: PostgresDriver, statement_id: str) -> int:
    """Gives up a statement's pending uploads, and returns their number."""
    scoped_driver = driver.scoped(f"statement {statement_id}")
    return scoped_driver.run("abort_statement_uploads", durable=False, statement_id=statement_id)


def abort_abandoned(driver: PostgresDriver, catalog: Catalog) -> int:
    """Gives up the pending uploads of ended statements and of committed micro-batches, and returns their number."""
    rows = driver.rows("statements_with_uploads")
    abandoned_ids = set()
    for statement_id, topic_id, writer_id, batch_id, has_ended in rows:
        if has_ended or _is_committed_micro_batch(catalog, topic_id, writer_id, batch_id):
            abandoned_ids.add(statement_id)
    aborted_count = sum(abort_statement(driver, statement_id) for statement_id in abandoned_ids)
    if rows:
        driver.scoped("upload owners").run("drop_settled_upload_owners", durable=False)
    return aborted_count


def _is_committed_micro_batch(catalog: Catalog, topic_id: str, writer_id: str | None, batch_id: int) -> bool:
    if writer_id is None or WriterName(writer_id).sink_query_id is None:
        return False
    topic = catalog.topic_by_id(topic_id)
    return topic is not None and has_committed(catalog.driver, writer_id, batch_id, topic.table_id)
