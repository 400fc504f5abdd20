-- The numbered states of each table. They outlive the topics that a table has replaced.
CREATE TABLE IF NOT EXISTS versions (
    origin TEXT NOT NULL, -- the ID of the table's first topic
    number INTEGER NOT NULL,
    recorded_at INTEGER NOT NULL,
    operation TEXT NOT NULL,
    added INTEGER NOT NULL,
    removed INTEGER,
    writer TEXT,
    topic_id TEXT NOT NULL,
    schema_version INTEGER NOT NULL,
    starts INTEGER NOT NULL, -- the sum of the first offsets, or -1 if the end of a damaged partition was unknown
    ends TEXT NOT NULL,      -- JSON arrays, by partition
    lineages TEXT NOT NULL,
    PRIMARY KEY (origin, number)
);
