-- How many rows each pipe has written with a value in `_rescued`.
CREATE TABLE IF NOT EXISTS pipe_rescues (
    pipe_id TEXT PRIMARY KEY,
    row_count INTEGER NOT NULL
);
