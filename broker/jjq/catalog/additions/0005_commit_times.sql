-- When the staged rows of a keyed or compacted topic became visible. Their own timestamps are those of staging.
CREATE TABLE IF NOT EXISTS commit_times (
    topic_id TEXT NOT NULL,
    committed_at INTEGER NOT NULL, -- not before any earlier record or commit of these partitions
    delay INTEGER NOT NULL,        -- since the earliest timestamp in the commit
    offsets TEXT NOT NULL          -- JSON with the commit's first offset in each partition
);
CREATE INDEX IF NOT EXISTS commit_times_by_time ON commit_times (topic_id, committed_at);
CREATE INDEX IF NOT EXISTS commit_times_by_delay ON commit_times (topic_id, delay);
