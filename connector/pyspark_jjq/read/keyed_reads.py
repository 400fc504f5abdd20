"""Decides whether a `format("jjq")` read of a keyed topic returns its current rows or its changes.

`latestByKey` and `readChangeFeed` always decide. Without them:

- A batch read that has a start, or that asks for `_deleted` or `_offset`, returns the changes.
- Any other batch read of one keyed topic returns its current rows. One of several topics is refused.
- A stream is refused.

A batch read of the changes from the beginning first returns the rows of the topic's base, as a stream does.

Spark asks for the schema before it plans a read, and may do so in another process. An inferred schema has `_deleted`
exactly if the read returns changes, so both steps reach the same decision.
"""

from collections.abc import Sequence
from dataclasses import replace

from pyspark.sql.types import StructType

from jjq import InvalidArgument, Topic
from jjq.columns.declared_key import DELETED
from pyspark_jjq.options.boundaries import EARLIEST, Instant, names_earliest
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read.rows import filter_column_names
from pyspark_jjq.stores import open_topics

_LOG_COLUMNS = frozenset({DELETED, "_offset"})


def open_batch_topics(options: SourceOptions, schema: StructType | None) -> tuple[SourceOptions, list[Topic]]:
    """Return a batch read's topics, and its options with `latest_by_key` and `with_base` decided.

    `schema` is None while Spark infers it. Raises InvalidArgument.
    """
    topics = open_topics(options.path, options.selection)
    if _has_chosen(options) or not any(topic.key for topic in topics) or _asks_for_log(options, schema, topics):
        return replace(options, with_base=_needs_base(options, topics)), topics
    # A pattern counts as several topics, so that a job's result does not depend on how many exist.
    if len(options.selection.names) != 1:
        raise _several_topics_error(topics)
    if isinstance(options.ending, Instant):  # the table of that time may be in a replaced topic, even one without a key
        options = replace(options, selection=replace(options.selection, ending_time=options.ending.text))
        topics = open_topics(options.path, options.selection)
    return replace(options, latest_by_key=bool(topics[0].key)), topics


def check_stream_choice(options: SourceOptions, topic: Topic) -> None:
    """Raise InvalidArgument if a stream would get a keyed topic's changes without having asked for them."""
    if topic.key and not _has_chosen(options):
        raise InvalidArgument(
            f"topic {topic.name!r} is keyed, so a stream reads its changes, and a select or filter can lose the deletes. "
            f'Add .option("latestByKey", False) to get every change, and keep the column {DELETED} in any select. Or add '
            '.option("readChangeFeed", True) to get the earlier values too. An existing checkpoint continues',
            option="latestByKey",
            topic=topic.name,
        )


def _needs_base(options: SourceOptions, topics: Sequence[Topic]) -> bool:
    if options.latest_by_key or options.selection.version is not None:
        return False
    return names_earliest(options.starting or EARLIEST) and any(topic.row.has_bases for topic in topics)


def _has_chosen(options: SourceOptions) -> bool:
    return options.sets_latest_by_key or options.change_feed


def _asks_for_log(options: SourceOptions, schema: StructType | None, topics: Sequence[Topic]) -> bool:
    if options.starting is not None or options.include_deletes:
        return True
    names = [*(options.columns or ()), *options.metadata, *filter_column_names(topics, options)]
    if schema is not None:
        names += schema.names
    return any(name.lower() in _LOG_COLUMNS for name in names)


def _several_topics_error(topics: Sequence[Topic]) -> InvalidArgument:
    """Spark does not say whether a schema is for a stream, so the advice must also suit one."""
    keyed_name = next(topic.name for topic in topics if topic.key)
    rows_advice = "read that topic by itself"
    if all(topic.key for topic in topics):
        rows_advice = "set latestByKey to True"
    return InvalidArgument(
        f"topic {keyed_name!r} is keyed, so a read of several topics or of a pattern must choose rows or changes. Add "
        f'.option("latestByKey", False) to get every change with the column {DELETED}, as a copy or a stream needs. '
        f"For the current rows in a batch read, {rows_advice}",
        option="latestByKey",
        topic=keyed_name,
    )
