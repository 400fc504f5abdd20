"""The JSON of the adapter's requests, by family. A request has only the fields that its operation needs."""

from typing import Any, Literal, TypedDict

type Json = dict[str, Any]
SchemaText = str  # the JSON of a StructType


class Format(TypedDict, total=False):
    schema: SchemaText
    inferred: bool  # rather than given by the user or a table
    micro_batch: bool  # the read is in the plan of a stream, which joins it


class Request(TypedDict, total=False):
    """A request of format("jjq") has `format`. One of the catalog has `store`, and a `table` or a `name`."""

    operation: str
    options: dict[str, str]
    format: Format
    store: dict[str, str]
    table: Json  # see table.py
    moment: Json  # see moment.py and first_use.py
    changes_clause: Json
    session: dict[str, str]  # see Session.java
    draft: str  # the hidden topic of a CREATE or REPLACE


class CatalogRequest(Request, total=False):
    catalog: str
    namespace: list[str]
    name: str
    new_namespace: list[str]
    new_name: str
    privileges: list[str]  # of a table that is loaded for a write
    timestamp: int
    version: str
    schema: SchemaText
    properties: dict[str, Any]  # null removes one
    partitioning: list[Json]
    retyped: list[list[str]]
    replace: bool
    loaded: bool  # Spark has just loaded the table to overwrite it
    for_stream: bool
    cascade: bool
    views: bool  # whether a load may return a view
    view: Json
    mode: Literal["create", "replace", "create_or_replace"]
    statement: str  # the one to refuse
    # Of an aliased name; see aliases.py:
    call: str
    statement_id: str


class ProcedureRequest(Request, total=False):
    catalog: str
    procedure: str
    arguments: str  # JSON, with the table's `namespace` and `name`


class ReadRequest(Request, total=False):
    columns: list[str]
    structs: SchemaText  # the columns of which a query uses only some fields
    used: SchemaText  # the columns of a micro-batch
    passed: list[list[str]]  # the paths of the columns and fields that a stream's query passes on
    columnar: str  # the session's setting
    filters: list[Json]
    filterTexts: list[str]
    firstRows: list[Json]
    cores: int
    exactTasks: bool
    numberedTasks: bool
    # Of a MERGE's target:
    null_safe: list[str]  # the keys that ON compares with <=>


class StreamRequest(ReadRequest, total=False):
    start: str
    end: str
    limited: bool
    real_time: bool
    before: int  # an event time
    query_id: str
    # Of a finished micro-batch:
    checkpoint: str
    source_offsets: list[str]
    # Of a query whose sink may commit to a store:
    job: str  # its name, or that of its application
    target: str | None


class WriteRequest(Request, total=False):
    columns: SchemaText
    overwrite: bool
    dynamic: bool
    is_first_load: bool  # see `Statement`
    time_zone: str  # the session's, in an overwrite
    session_mode: str  # the session's partitionOverwriteMode, in a write of the format
    partitioned_by: str  # the partitionBy of saveAsTable
    creates: str  # the command of a CREATE or REPLACE TABLE AS SELECT
    where: list[Json]
    option_where: list[Json]  # the filters of replaceWhere; see conditions.py
    # What the statement has read:
    read_at: str | None
    removed: int | None
    redacted_at: int | None
    reads: list[Json | None]
    own_reads: list[str | None]
    reads_cache: bool
    # From the statement's plan; see WriteDescription.java and RowChanges.java:
    command: str
    sql: str | None
    changes_rows: bool
    edits_rows: bool
    by_name: bool
    is_sql: bool
    narrows: bool
    merges: bool
    filled_columns: list[str]
    merged_columns: list[str]
    matched_by: list[str]  # the columns that a MERGE's ON compares with its source
    sql_name: str  # of a MERGE's target
    selected_by: list[str]
    has_empty_source: bool  # in the commit of a MERGE; see MergeRule.java
    # Its streaming query:
    streaming: bool
    query_id: str
    batch: int
    offset_log: str
    checkpoint: str
    has_state: bool
    running_queries: list[str]  # the IDs of the application's queries, in a first micro-batch
    output_mode: str
    aggregates: bool
    is_first: bool
    resumes: bool
    schema: Json  # of a real-time sink


class TaskRequest(TypedDict, total=False):
    operation: str
    columnar: bool
    partition: int
    properties: dict[str, str]
    # Real-time mode; see RealTimeSource.begin:
    index: int
    count: int
    start: Json
    latest: Json
    ms: int
    taken: int
