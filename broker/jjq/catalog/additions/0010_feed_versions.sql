-- The versions that have left the list, which a change feed needs while their records remain. A trigger adds them.
CREATE TABLE IF NOT EXISTS feed_versions (
    topic_id TEXT NOT NULL,
    number INTEGER NOT NULL,
    recorded_at INTEGER NOT NULL,
    operation TEXT NOT NULL,
    ends TEXT NOT NULL,
    lineages TEXT NOT NULL,
    current_until INTEGER NOT NULL, -- if not 0, a reader saw that no record followed the version before this time
    PRIMARY KEY (topic_id, number)
);
