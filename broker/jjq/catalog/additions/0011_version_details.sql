-- What a statement has reported about its version. A trigger deletes the row together with the version.
CREATE TABLE IF NOT EXISTS version_details (
    origin TEXT NOT NULL,
    number INTEGER NOT NULL,
    command TEXT NOT NULL,
    inserted INTEGER, -- a count is NULL if it is unknown
    updated INTEGER,
    deleted INTEGER,
    statement_id TEXT,
    PRIMARY KEY (origin, number)
);
