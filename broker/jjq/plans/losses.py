"""Refuses an overwrite, or warns, if its new rows lack metadata that the replaced records have."""

import contextlib
import functools
import logging
from collections.abc import Iterator

import pyarrow as pa

from jjq.access.objects import digests_in
from jjq.access.read_point import own_read_point
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import DamagedSegment, DataLoss, Forbidden, Hint, InvalidArgument
from jjq.filters.predicates import Predicate
from jjq.plans.copies import RecordScan, filter_of
from jjq.plans.provenance import Provenance

_log = logging.getLogger("jjq.topic")


def check_losses(topic: Topic, where: Predicate, provenance: Provenance, *, keeps_key: bool = True) -> None:
    """Raise InvalidArgument, or warn, if an overwrite would lose metadata or the table's key.

    `where` selects the replaced rows. `keeps_key` says whether a keyed topic still declares a key afterwards.
    """
    if is_compacted(topic) and "_key" not in provenance.metadata:
        raise missing_record_keys(topic.name)
    if "_headers" not in provenance.metadata and topic.describe().get("has_objects"):
        _check_objects(topic, where, provenance)
    if provenance.source == "unknown":
        warn_of_unknown_read(topic.row.table_id, topic.name)
    if provenance.source != "itself":
        return
    if topic.key and not keeps_key:
        _log.warning(
            "table %r loses its key; to keep it, add TBLPROPERTIES (key '%s') to the statement",
            topic.name,
            ",".join(topic.key),
        )
    if lost_metadata := _lost_metadata(topic, where, provenance):
        _log.warning(
            "topic %r is rewritten from itself, so its rows lose their %s. store.overwrite_topic keeps them if the rows "
            "have the columns %s. To only remove rows, use DELETE or store.delete_rows",
            topic.name,
            ", ".join(lost_metadata.values()),
            ", ".join(lost_metadata),
        )


def is_compacted(topic: Topic) -> bool:
    return not topic.key and topic.config.cleanup_policy == "compact"


def missing_record_keys(name: str) -> InvalidArgument:
    return InvalidArgument(
        f"topic {name!r} is compacted, so every new row needs a record key",
        hint=Hint(
            "name their column with key=, or add the column _key",
            cli="name their column with --key",
            spark="name their column with the option keyColumn or, without a schema, select the column key",
        ),
    )


@functools.cache
def warn_of_unknown_read(table_id: str, name: str) -> None:
    """Warn that an overwrite's read point is unknown, once for each process and table."""
    _log.warning(
        "if the rows that overwrite topic %r were read from it, jjq cannot tell when, so the overwrite "
        "undoes any change since then, and drops headers, record keys and times. To correct a topic, call "
        'pyspark_jjq.register(spark), and both read and write it with format("jjq"), without liveRead or assign',
        name,
    )


def _check_objects(topic: Topic, where: Predicate, provenance: Provenance) -> None:
    """Refuse an overwrite that detaches large objects. Only warn if the new rows come from another source."""
    if any(any(digests_in(batch["_headers"])) for batch in _read_replaced_rows(topic, where, provenance, ["_headers"])):
        problem = f"rows of topic {topic.name!r} have large objects, which this overwrite detaches"
        if provenance.source != "elsewhere":
            hint = Hint(
                "also read the metadata column _headers, or add that column with nulls to drop the objects",
                spark="DELETE, UPDATE and MERGE in the SQL catalog keep them. To drop the objects, write to a new "
                "table, or delete the rows first if the new ones come from elsewhere",
            )
            raise InvalidArgument(f"{problem}, so nothing was written", hint=hint, topic=topic.name)
        _log.warning("%s; `jjq topic restore` undoes the overwrite", problem)
    elif topic.key and provenance.source == "itself":  # only the current rows have been checked
        _log.warning(
            "if this overwrite reads earlier rows of topic %r, as with TIMESTAMP AS OF, they return without their large "
            "objects; store.restore_topic keeps them",
            topic.name,
        )


def _lost_metadata(topic: Topic, where: Predicate, provenance: Provenance) -> dict[str, str]:
    """Describe each metadata column that has values in the replaced rows, but not in the new ones."""
    descriptions = {"_timestamp": "timestamps", "_key": "record keys", "_headers": "headers"}
    # A keyed topic computes record keys from its rows, and may assign timestamps, so those are not reported as lost.
    derived_columns = {"_key", *["_timestamp"] * (topic.config.timestamps == "broker")} if topic.key else set()
    absent_columns = sorted(descriptions.keys() - provenance.metadata - derived_columns)
    lost_columns = set[str]()
    for batch in _read_replaced_rows(topic, where, provenance, absent_columns) if absent_columns else ():
        lost_columns.update(name for name in absent_columns if _has_values(batch[name]))
        if len(lost_columns) == len(absent_columns):
            break
    return {name: description for name, description in descriptions.items() if name in lost_columns}


def _has_values(column: pa.Array) -> bool:
    return bool(len(pc.list_flatten(column)) if pa.types.is_list(column.type) else column.null_count < len(column))


def _read_replaced_rows(
    topic: Topic, where: Predicate, provenance: Provenance, names: list[str]
) -> Iterator[pa.RecordBatch]:
    """Read the metadata columns `names` of the rows that an overwrite replaces.

    Unreadable rows are skipped, so that they do not prevent the overwrite.
    """
    with contextlib.suppress(Forbidden):
        try:
            yield from RecordScan.at_point(topic, provenance.read_at or own_read_point(topic)).read_matching(
                filter_of(where), names
            )
        except DataLoss, DamagedSegment:
            needed_names = {*names, *filter_of(where).stored_names}
            columns = sorted(needed_names - METADATA_TYPES.keys())
            metadata = sorted(needed_names & METADATA_TYPES.keys())
            reader = topic.read(columns=columns, metadata=metadata, on_data_loss="skip", latest_by_key=bool(topic.key))
            with reader:
                yield from (batch.filter(where.mask(batch)) for batch in reader)
