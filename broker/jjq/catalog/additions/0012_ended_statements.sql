-- The statements that have committed or failed lately. Their tasks' uncommitted files may be removed.
CREATE TABLE IF NOT EXISTS ended_statements (
    id TEXT PRIMARY KEY,
    ended_at INTEGER NOT NULL
);
