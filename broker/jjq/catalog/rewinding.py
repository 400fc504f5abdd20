"""Lets the test helpers for Spark jobs repeat a batch that is no longer its writer's last."""

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence

from jjq.base.imports import hide_lazy_imports
lazy from jjq.catalog.base import Catalog
lazy from jjq.model import WriterInfo

__dir__ = hide_lazy_imports(globals())


@contextlib.contextmanager
def rewound_writers(catalog: Catalog, query_id: str, batch: int) -> Iterator[None]:
    """Make `batch` the last one of a query's writers during the block. No other job may write meanwhile.

    That includes writers without a query, because a batch write in `foreachBatch` may not name its query.
    """
    later_writers = [
        writer for writer in catalog.writers() if writer.query_id in (None, query_id) and writer.last_batch > batch
    ]
    _save_writers(catalog, [dataclasses.replace(writer, last_batch=batch) for writer in later_writers])
    try:
        yield
    finally:
        _save_writers(catalog, later_writers)


def _save_writers(catalog: Catalog, writers: Sequence[WriterInfo]) -> None:
    with catalog.driver.write(durable=True) as tx:
        for writer in writers:
            tx.run(
                "set_writer",
                id=writer.id,
                query_id=writer.query_id,
                last_batch=writer.last_batch,
                updated_at=writer.updated_at,
            )
