-- When records were last removed from the beginning of a topic. Its earlier states can no longer be read.
CREATE TABLE IF NOT EXISTS removal_times (
    topic_id TEXT PRIMARY KEY,
    removed INTEGER NOT NULL, -- the sum of the partitions' first offsets, which reveals a removal that was not recorded
    removed_at INTEGER NOT NULL
);
