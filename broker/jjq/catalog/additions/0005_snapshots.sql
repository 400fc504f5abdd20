-- Files with the rows of a partition that survive the records [start_offset, end_offset).
CREATE TABLE IF NOT EXISTS snapshots (
    uuid TEXT PRIMARY KEY,
    topic_id TEXT NOT NULL,
    partition INTEGER NOT NULL,
    is_base INTEGER NOT NULL,       -- 1 if it replaces those records, 0 for a cache
    start_offset INTEGER NOT NULL,
    end_offset INTEGER NOT NULL,
    lineage INTEGER NOT NULL,
    intact_from INTEGER NOT NULL,   -- the end of the last range of lost records, or 0
    row_count INTEGER NOT NULL,
    length INTEGER NOT NULL,
    crc INTEGER NOT NULL,
    meta_crc INTEGER NOT NULL,
    schema_version INTEGER NOT NULL,
    max_ts INTEGER NOT NULL,        -- of all those records
    created_at INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS snapshots_by_partition ON snapshots (topic_id, partition);
