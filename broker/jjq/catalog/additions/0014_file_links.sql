-- The table to which the files of a deleted topic belong; see catalog/file_links.py.
CREATE TABLE IF NOT EXISTS topic_links (
    topic_id TEXT PRIMARY KEY,
    name TEXT NOT NULL,  -- the table's current name
    table_id TEXT,       -- null for a draft
    dropped_at INTEGER NOT NULL
);
-- The last topic that referred to a large object. A trigger on `object_references` adds the rows.
CREATE TABLE IF NOT EXISTS object_links (hash TEXT NOT NULL, topic_id TEXT NOT NULL, PRIMARY KEY (hash, topic_id));
