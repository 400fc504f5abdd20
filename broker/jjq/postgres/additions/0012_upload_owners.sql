-- The statement whose task has staged an upload. The rows are dropped when that statement ends.
CREATE TABLE upload_owners (
    key TEXT PRIMARY KEY,
    statement_id TEXT NOT NULL,
    topic_id TEXT NOT NULL,
    writer_id TEXT, -- with the batch that the statement is to commit, if it has one
    batch_id INTEGER
);
CREATE INDEX upload_owners_by_statement ON upload_owners (statement_id);
