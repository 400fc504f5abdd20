"""Helpers for connectors, beyond the public names of `jjq`.

The Spark connector imports only `jjq` and this module. It ships with jjq, so these names may change between versions.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from jjq.access.by_name import across_replacements
from jjq.access.erased_times import erased_times
from jjq.access.objects import HEADER as OBJECT_HEADER
from jjq.access.offset_translation import check_end_offsets, check_range, resume_at, translate
from jjq.access.read_point import last_emptied, last_redacted
from jjq.access.row_keys import encode_columns as encode_key_columns
from jjq.access.row_keys import record_keys
from jjq.access.topic_state import TopicState
from jjq.api import table_names
from jjq.api.jobs import QuerySource
from jjq.api.produce.appending_stage import AppendingStage
from jjq.api.produce.checking_stage import CheckingStage
from jjq.api.settings import DecodingOptions
from jjq.api.views import Views, find_view
from jjq.api.writer_positions import SubscriberOwner, TableQuery
from jjq.backends import preload
from jjq.base.background import map_concurrently
from jjq.base.backoff import Backoff
from jjq.base.checks import counted, reject_duplicate_keys, reject_tilde, short_repr
from jjq.base.clock import format_duration, host, parse_instant, to_us
from jjq.base.names import is_hidden
from jjq.base.offset_ranges import ranges_after
from jjq.base.suggestions import did_you_mean
from jjq.base.urls import is_connection_string, is_database_url, without_password
from jjq.client.detached import DetachedTopic
from jjq.columns import compute
from jjq.columns.casting import can_cast, cast, conform
from jjq.columns.declared_key import (
    DELETED,
    SPARK_DETAILS,
    KeyFormat,
    check_exact_key,
    declare_key,
    declare_sequence,
    inexact_type,
)
from jjq.columns.evolution import can_represent, can_represent_fields, convert_to_version, merge_schemas
from jjq.columns.headers import headers_array
from jjq.columns.json_values import json_text, jsonable
from jjq.columns.records import python_value
from jjq.columns.schema import check_schema, describe_unknown_columns, is_reserved, match_names
from jjq.config import DEFAULT_COMPRESSION, MAX_PARTITIONS, MAX_RECORD_BYTES, has_bases
from jjq.decoding.inference import common_schema
from jjq.decoding.names import RESCUED, TableRules
from jjq.decoding.protobuf_history import FieldHistory
from jjq.decoding.protobuf_settings import with_compiled_proto, with_proto_content
from jjq.errors import Hint
from jjq.filters import columns as filter_columns
from jjq.filters.language import parse_where
from jjq.filters.predicates import (
    NEVER,
    Column,
    Compare,
    IsNull,
    Junction,
    OneOf,
    Predicate,
    TextMatch,
    column_paths,
)
from jjq.filters.probe import Probe
from jjq.filters.pruning import Filter, intersect
from jjq.filters.value_sets import one_of_table
from jjq.format.fields import leaf_paths, select_field_paths, statistics_name
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.format.snapshots import BATCH_ROWS as SNAPSHOT_BATCH_ROWS
from jjq.format.statistics import Bounds
from jjq.history.queries import QueryInfo, QueryRecord, ReadTopic, WrittenTopic, topics_in, unselected_topics_in
from jjq.history.run_ids import RunId, run_with_call
from jjq.history.sink_dead_letters import POSITION_HEADER, TRUNCATED_HEADER, TargetPosition
from jjq.history.versions import ADD_KEY, ANY_VERSION, Change, WriteDetails, check_user_metadata
from jjq.history.versions import UNKNOWN as UNKNOWN_REPLACEMENT
from jjq.history.writer_names import PER_TABLE, WriterName
from jjq.model import LogPosition, TablePart, TableRead, TableSnapshot, check_name, visible_name
from jjq.pipe_settings import Decoding
from jjq.plans.copies import RecordScan
from jjq.plans.corrections import Correction
from jjq.plans.edits import EditRecords
from jjq.plans.first_loads import FirstLoad
from jjq.plans.key_advice import key_statement, property_statement, table_in_sql, topic_key_statement
from jjq.plans.local_periods import find_erased_period
from jjq.plans.losses import check_losses, warn_of_unknown_read
from jjq.plans.overwrites import Overwrite, plan_overwrite
from jjq.plans.partition_values import PartitionColumn, matching_values
from jjq.plans.plan import ALL_ROWS, Append, ChangeRows, Swap, WritePlan, WriterBatch, plan_append
from jjq.plans.preconditions import APPEND_ONLY, Precondition, check_may_change
from jjq.plans.provenance import Provenance
from jjq.plans.rebasing import rebase
from jjq.plans.statements import end_statement, in_statement
from jjq.plans.summaries import RowSummary, SummaryCollector
from jjq.plans.target import DATABASE_BYTES, StageOwner
from jjq.plans.work import run_payload, using_cluster
from jjq.plans.write_details import count_changes, with_details
from jjq.scans.as_of import end_offsets_as_of
from jjq.scans.backdated import OffsetInterval, count_older_rows, offset_ranges_by_time
from jjq.scans.change_feed import CHANGE_TYPE, INSERT, check_feed, read_feed
from jjq.scans.dividing import Divided, divide, plan_pieces
from jjq.scans.feed_commits import (
    COMMIT_SOURCES,
    COMMIT_TYPES,
    CommitColumns,
    check_commit_columns,
    check_version_order,
    end_version_at,
    ending_offsets,
    resolve_times,
    round_up_to_version,
    starting_offsets,
    versions_after,
    with_closed_end,
)
from jjq.scans.feed_removals import RemovalWatch
from jjq.scans.history import check_feed_start, check_history, emptied_at, warn_of_inexact_feed
from jjq.scans.latest import check_placement, read_before, warn_of_ordinary_marker
from jjq.scans.lookups import aligned_rows
from jjq.scans.past import topic_to_read_at, version_of
from jjq.scans.planning import (
    check_keys_stay,
    check_parts,
    lookup_parts,
    omitted_base_rows,
    plan_first_batch,
    refuse_omitted_base,
    retry_for_new_bases,
    stream_starts,
)
from jjq.scans.reading import PlannedLog, read_latest, read_parts, read_planned_parts
from jjq.scans.scan import Part, Scan
from jjq.scans.source import LogAccess
from jjq.storage.disk_cache import DISK
from jjq.store import Store
from jjq.system.platform import boot_id

if TYPE_CHECKING:
    from jjq.decoding.decoder import Decoder

__all__ = [
    "ADD_KEY",
    "ALL_ROWS",
    "ANY_VERSION",
    "APPEND_ONLY",
    "CHANGE_TYPE",
    "COMMIT_SOURCES",
    "COMMIT_TYPES",
    "DATABASE_BYTES",
    "DEFAULT_COMPRESSION",
    "DELETED",
    "INSERT",
    "MAX_PARTITIONS",
    "MAX_RECORD_BYTES",
    "NEVER",
    "OBJECT_HEADER",
    "PER_TABLE",
    "POSITION_HEADER",
    "RESCUED",
    "SEALED_BATCH_BYTES",
    "SNAPSHOT_BATCH_ROWS",
    "SPARK_DETAILS",
    "TRUNCATED_HEADER",
    "UNKNOWN_REPLACEMENT",
    "Append",
    "AppendingStage",
    "Backoff",
    "Bounds",
    "Change",
    "ChangeRows",
    "CheckingStage",
    "Column",
    "CommitColumns",
    "Compare",
    "Correction",
    "Decoding",
    "DecodingOptions",
    "DetachedTopic",
    "Divided",
    "EditRecords",
    "FieldHistory",
    "Filter",
    "FirstLoad",
    "Hint",
    "IsNull",
    "Junction",
    "KeyFormat",
    "LogAccess",
    "LogPosition",
    "OffsetInterval",
    "OneOf",
    "Overwrite",
    "Part",
    "PartitionColumn",
    "PlannedLog",
    "Precondition",
    "Predicate",
    "Probe",
    "Provenance",
    "QueryInfo",
    "QueryRecord",
    "QuerySource",
    "ReadTopic",
    "RecordScan",
    "RemovalWatch",
    "RowSummary",
    "RunId",
    "Scan",
    "StageOwner",
    "SubscriberOwner",
    "SummaryCollector",
    "Swap",
    "TablePart",
    "TableQuery",
    "TableRead",
    "TableRules",
    "TableSnapshot",
    "TargetPosition",
    "TextMatch",
    "TopicState",
    "WriteDetails",
    "WritePlan",
    "WriterBatch",
    "WriterName",
    "WrittenTopic",
    "across_replacements",
    "aligned_rows",
    "can_cast",
    "can_represent",
    "can_represent_fields",
    "cast",
    "check_commit_columns",
    "check_end_offsets",
    "check_exact_key",
    "check_feed",
    "check_feed_start",
    "check_history",
    "check_keys_stay",
    "check_losses",
    "check_may_change",
    "check_name",
    "check_parts",
    "check_placement",
    "check_range",
    "check_schema",
    "check_user_metadata",
    "check_version_order",
    "column_paths",
    "common_schema",
    "compute",
    "conform",
    "convert_to_version",
    "copy_budget_bytes",
    "count_changes",
    "count_older_rows",
    "counted",
    "declare_key",
    "declare_sequence",
    "decoder",
    "describe_unknown_columns",
    "did_you_mean",
    "divide",
    "emptied_at",
    "encode_key_columns",
    "end_offsets_as_of",
    "end_statement",
    "end_version_at",
    "ending_offsets",
    "erased_times",
    "file_identity",
    "filter_columns",
    "find_erased_period",
    "find_view",
    "following_bases",
    "format_duration",
    "has_bases",
    "headers_array",
    "host",
    "in_statement",
    "inexact_type",
    "intersect",
    "is_connection_string",
    "is_database_url",
    "is_hidden",
    "is_reserved",
    "json_text",
    "jsonable",
    "key_statement",
    "last_emptied",
    "last_redacted",
    "leaf_paths",
    "lookup_parts",
    "maintain_while_present",
    "map_concurrently",
    "match_names",
    "matching_values",
    "merge_schemas",
    "offset_ranges_by_time",
    "omitted_base_rows",
    "one_of_table",
    "parse_instant",
    "parse_where",
    "plan_append",
    "plan_first_batch",
    "plan_overwrite",
    "plan_pieces",
    "preload",
    "property_statement",
    "python_value",
    "ranges_after",
    "read_before",
    "read_feed",
    "read_latest",
    "read_parts",
    "read_planned_parts",
    "rebase",
    "record_keys",
    "refuse_omitted_base",
    "reject_duplicate_keys",
    "reject_tilde",
    "resolve_times",
    "resume_at",
    "retry_for_new_bases",
    "rewound_writers",
    "round_up_to_version",
    "run_payload",
    "run_with_call",
    "select_field_paths",
    "short_repr",
    "starting_offsets",
    "statistics_name",
    "store_identity",
    "store_time_us",
    "stored_views",
    "stream_starts",
    "table_in_sql",
    "table_names",
    "tail",
    "to_us",
    "topic_key_statement",
    "topic_to_read_at",
    "topics_in",
    "translate",
    "unselected_topics_in",
    "using_cluster",
    "version_of",
    "versions_after",
    "visible_name",
    "warn_of_inexact_feed",
    "warn_of_ordinary_marker",
    "warn_of_unknown_read",
    "with_closed_end",
    "with_compiled_proto",
    "with_details",
    "with_proto_content",
    "without_password",
]

following_bases = retry_for_new_bases  # its name up to release 0.10.0

# These were the names up to release 0.13.0.
Admitted = RowSummary
Matches = TextMatch
Owner = StageOwner
Rules = TableRules
as_version = convert_to_version
behind = ranges_after
convertible = can_cast
declare = declare_key
ends_as_of = end_offsets_as_of
holds = can_represent
holds_fields = can_represent_fields
name_of = statistics_name
narrowed = select_field_paths
overlapped = map_concurrently
paths = column_paths
spans_by_time = offset_ranges_by_time
unique = reject_duplicate_keys
unselected_in = unselected_topics_in
whole_version_ends = round_up_to_version


def decoder(settings: Decoding, **options: Any) -> Decoder:
    """Create the decoder of pipes, which is imported on first use."""
    from jjq.decoding.decoder import Decoder

    return Decoder(settings, **options)


def tail(store: Store, *arguments: Any) -> Any:
    """Call `engine.consume.tail`, which a broker's clients neither have nor import."""
    from jjq.engine.consume.tail import tail

    return tail(store.context, *arguments)


def rewound_writers(store: Store, query_id: str, batch: int) -> AbstractContextManager[None]:
    """Make `batch` the last one of a query's writers during a block, so that a test can repeat it."""
    from jjq.catalog import rewinding

    return rewinding.rewound_writers(store.context.catalog, query_id, batch)


def file_identity(path: str) -> tuple[str, int, int] | None:
    """Identify a file or directory across machines by boot, device and inode. Return None if it does not exist."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):  # opening the store reports an invalid path
        return None
    # On systems without a boot ID, the rest of the substitute is a boot time that can drift by a second.
    return boot_id().partition("-")[0], status.st_dev, status.st_ino


def store_identity(path: str) -> tuple[str, int, int] | None:
    """Identify the store in a directory without opening it, to detect a replacement. Return None if there is none."""
    return file_identity(os.path.join(path, "jjq.json"))


def maintain_while_present(store: Store) -> None:
    """Skip the background maintenance of a directory store once it has been removed or replaced."""
    from jjq.engine.maintenance.scheduler import MaintenanceScheduler

    if isinstance(scheduler := store.context.scheduler, MaintenanceScheduler):
        identity = store_identity(path := store.location)
        scheduler.is_wanted = lambda: store_identity(path) == identity


def store_time_us(store: Store) -> int:
    """Return the time on the store's clock, which stamps its records. Relative times count from it."""
    return store.backend.now_us()


def stored_views(store: Store) -> Views:
    return store.backend.views()


def copy_budget_bytes() -> int:
    """Return the disk space that this process may use for decoded copies of tables."""
    return DISK.capacity().bytes
