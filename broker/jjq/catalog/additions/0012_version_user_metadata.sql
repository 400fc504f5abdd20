-- The userMetadata of the write that created a version. A trigger deletes the row together with the version.
CREATE TABLE IF NOT EXISTS version_user_metadata (
    origin TEXT NOT NULL,
    number INTEGER NOT NULL,
    user_metadata TEXT NOT NULL,
    PRIMARY KEY (origin, number)
);
