"""What a store supports. Only the store of an older broker lacks anything."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from jjq.errors import InvalidArgument


class Features(NamedTuple):
    """Each field is a key of the broker's reply to `hello`."""

    cold: bool = True
    tables: bool = True
    table_filters: bool = True
    swaps: bool = True
    change_feeds: bool = True
    table_writers: bool = True
    versions: bool = True  # also reads of replaced topics, and subscribers that switch to a replacement
    redacts: bool = True
    views: bool = True
    loads: bool = True  # an overwrite of a topic without a key can be committed as an append
    keeps_segments: bool = True  # the store can give a draft the records that a correction leaves unchanged
    keeps_ages: bool = True  # those records, and the rewritten ones, keep the time of their append
    continues: bool = True  # a correction can run beside writers and consumers
    marks: bool = True  # a reader can make a topic keep its offsets, and a correction can repeat its copy
    releases: bool = True  # deliveries can be released and rejected, and a waiting receive can be interrupted
    resumes_parts: bool = True  # a batch for several partitions can be resent, given `since` for each
    appends_rows: bool = True  # one message can append a few rows to each of several topics
    feed_versions: bool = True  # change feeds have commits
    queries: bool = True  # commits describe their streaming query, and a new query can resume a writer
    failovers: bool = True  # the store lists the periods in which its database may have lost writes
    backdated: bool = True  # a range of time finds the rows that an overwrite could not sort into place
    job_progress: bool = True  # a query can report a micro-batch that wrote nothing
    stages_objects: bool = True  # a large object can be uploaded before the commit of its record
    lookups: bool = True  # one request looks up keys and checks the topic's definition
    writer_positions: bool = True  # the store checks where a query starts, and gives each subscriber to one writer
    job_failures: bool = True  # a query can report that it has failed, and that it runs again
    revives_chosen: bool = True  # `revive` takes the offsets of dead letters
    table_queries: bool = True  # the store lists a table's queries, and a job in foreachBatch owns its subscriber
    value_lists: bool = True  # the lists of a filter can be sent beside its text
    version_details: bool = True  # a version can have its statement's command and counts of rows
    staged_keys: bool = True  # a writer can read the keys of its staged files
    optimizes: bool = True  # maintenance can merge all small segments of one topic
    failed_starts: bool = True  # a query can report a failure before its first commit

    @classmethod
    def from_hello(cls, hello: Mapping[str, Any]) -> Features:
        return cls(*(bool(hello.get(name)) for name in cls._fields))

    # Brokers do not announce the following, but each was released together with a feature that they do.

    @property
    def conditional_commits(self) -> bool:
        return self.swaps

    @property
    def past_states(self) -> bool:
        return self.swaps


def require(is_supported: bool, purpose: str) -> None:
    if not is_supported:
        raise InvalidArgument(f"this broker is too old to {purpose}; upgrade it")
