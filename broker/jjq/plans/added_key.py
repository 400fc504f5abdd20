"""Gives a key to a topic that has none, by replacing the topic with a keyed copy.

All keys are checked before anything is copied. The check and the copy read up to the same read point, and the swap
requires that the topic still ends there. A row that is appended meanwhile is thus a conflict, and needs no second check.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.columns.schema import match_names
from jjq.config import TopicConfig
from jjq.errors import CommitConflict, Hint, InvalidArgument, TopicInUse
from jjq.format.key_sets import find_repeated_key
from jjq.history.versions import ADD_KEY, Change, WriteDetails
from jjq.model import StagedFile
from jjq.plans.copies import RecordScan
from jjq.plans.plan import Swap
from jjq.plans.repeating import current_topic_and_point, removal_as_conflict, replacement_as_conflict
from jjq.plans.segment_reuse import SegmentRewrite, divide_rewrite
from jjq.plans.target import WriteStore
from jjq.plans.work import MIN_SENT_PARTS, run_all
from jjq.plans.write_details import with_details

_FIRST_ROWS = 100_000  # compared before a large topic is read to its end; the partitions share this number
_LARGE_TOPIC_ROWS = 1_000_000  # the full check of a smaller topic ends soon enough
_log = logging.getLogger("jjq.topic")


def spell_key(topic: Topic, key: Any) -> tuple[str, ...]:
    """Return the columns of the setting `key` as the topic's schema spells them."""
    return tuple(match_names(TopicConfig(key=key).key or (), topic.select(None).names))


def add_key(store: WriteStore, topic: Topic, partitions: int | None, settings: Mapping[str, Any]) -> None:
    """Check the keys, copy the records to a draft with these further settings, which include `key`, and swap it in.

    Raises InvalidArgument if a row would be lost or a retention kept, TopicInUse if the topic has consumers, and
    CommitConflict if it is written meanwhile. The topic is then unchanged.
    """
    topic, point = current_topic_and_point(topic)
    try:
        _replace_with_keyed_copy(store, topic, point, partitions, settings)
    except TopicInUse as error:
        users = ", ".join(error.details.get("users", ()))
        message = f"topic {topic.name!r} cannot get a key while it is used by {users}, because a copy replaces it"
        raise TopicInUse(f"{message}; delete those first, which loses their positions", **error.details) from None
    except CommitConflict as error:
        details = error.details | {"hint": Hint("stop its writers, and add the key again")}
        raise CommitConflict(f"topic {topic.name!r} changed during its copy, so it got no key", **details) from None


def _replace_with_keyed_copy(
    store: WriteStore, topic: Topic, point: ReadPoint, partitions: int | None, settings: Mapping[str, Any]
) -> None:
    name = topic.name
    plan = Swap.begin(store, name, "overwrite", point, partitions=partitions, **settings)
    files = list[StagedFile]()
    with plan.aborting(store, files), replacement_as_conflict(name), removal_as_conflict(store, point):
        draft = store.topic(plan.draft)
        records = RecordScan.at_point(topic, point)
        copies = [SegmentRewrite(draft, [records._replace(tasks=tasks)]) for tasks in divide_rewrite(records.plan())]
        # The check spills every key, so it runs on an executor whenever the copy does.
        min_sent_parts = 1 if len(copies) >= MIN_SENT_PARTS else MIN_SENT_PARTS
        (check,) = run_all(store, [_KeyCheck(records, draft)], min_sent_parts=min_sent_parts)
        if check.refusal is not None:
            raise check.refusal
        for rewritten in run_all(store, copies):
            files += rewritten.files[0]
        replace(plan, change=Change("overwrite")).commit(with_details(store, WriteDetails(ADD_KEY, 0, 0, 0)), files)
    if check.has_other_record_keys:
        _log.warning("the new key of topic %r has replaced its records' own keys; `jjq topic revert` undoes that", name)


class _CheckResult(NamedTuple):
    refusal: InvalidArgument | None = None
    has_other_record_keys: bool = False  # some records have a record key of their own that differs


class _KeyCheck:
    """Checks that a keyed draft would have one row for each of the topic's records."""

    def __init__(self, records: RecordScan, draft: Topic) -> None:
        self._records = records
        self._name = records.topic.name
        self._key = draft.key or ()
        draft_schema = draft.select(None)
        self._key_schema = pa.schema([draft_schema.field(name) for name in (*self._key, DELETED)])
        self._key_format = KeyFormat(self._key_schema, self._key)
        self._has_other_record_keys = False

    def __call__(self, _: WriteStore) -> _CheckResult:
        """Check all keys. Return a refusal instead of raising it, or the driver would run the failed task again."""
        try:
            self._check_unique(self._read_first_keys())
            self._check_unique(self._read_keys(self._records))
        except InvalidArgument as refusal:
            return _CheckResult(refusal)
        return _CheckResult(has_other_record_keys=self._has_other_record_keys)

    def _check_unique(self, key_chunks: Iterable[pa.Array]) -> None:
        if (key := find_repeated_key(key_chunks)) is not None:
            raise self._refusal(
                f"several of its rows have {self._describe_key(key)}",
                "choose columns that identify a row, or remove the repeated rows if they are mistakes",
            )

    def _read_first_keys(self) -> Iterator[pa.Array]:
        """Yield the first keys of each partition of a large topic.

        The full check finds a key that is repeated in another batch or partition only after it has read all keys.
        """
        tasks = self._records.plan()
        if sum(task.rows_in(log_slice) for task in tasks for log_slice in task.pieces) < _LARGE_TOPIC_ROWS:
            return
        for task in tasks:
            remaining_rows = _FIRST_ROWS // len(tasks)
            for keys in self._read_keys(self._records._replace(tasks=[task])):
                yield pa.concat_arrays([keys[:remaining_rows]])  # a copy, because a slice would retain the batch
                remaining_rows -= len(keys)
                if remaining_rows <= 0:
                    break

    def _read_keys(self, records: RecordScan) -> Iterator[pa.Array]:
        """Yield the encoded keys. Raises InvalidArgument for a null key, or for a row that would be a delete."""
        has_flag = DELETED in records.topic.select(None).names
        columns = [*self._key, DELETED] if has_flag else self._key
        for batch in records.read([*columns, "_key", "_offset"]):
            if has_flag and batch[DELETED].true_count:
                raise self._refusal(
                    f"a row whose column {DELETED} is true would become a delete", "remove those rows first"
                )
            for name in self._key:
                self._check_not_null(batch, name)
            keys = self._key_format.keys_of_columns([batch[name] for name in self._key])
            self._has_other_record_keys |= pc.not_equal(batch["_key"], keys).true_count > 0
            yield keys

    def _check_not_null(self, batch: pa.RecordBatch, name: str) -> None:
        """Refuse a null in a key column, or in a field of one that is a struct."""
        key_format = KeyFormat(pa.schema([self._key_schema.field(name)]), [name])
        column = batch[name]
        values = key_format.keys_of_columns([column]) if pa.types.is_struct(column.type) else column
        if values.null_count:
            row = batch.filter(values.is_null())
            raise self._refusal(
                f"the key column {name!r} is null at offset {row['_offset'][0]} of partition {row['_partition'][0]}",
                "give those rows a value, or remove them",
            )

    def _describe_key(self, key: bytes) -> str:
        try:
            values = self._key_format.decode_key(key, self._key_schema)
        except ValueError:  # such as a date after the year 9999
            return f"the key {short_repr(key)}"
        texts = {name: short_repr(value) if isinstance(value, str | bytes) else value for name, value in values.items()}
        return " and ".join(f"{name} = {text}" for name, text in texts.items())

    def _refusal(self, problem: str, advice: str) -> InvalidArgument:
        return InvalidArgument(
            f"topic {self._name!r} cannot get the key ({', '.join(self._key)}), because {problem}. Nothing was "
            f"changed; {advice}",
            topic=self._name,
        )
