-- Pipes decode the records of a source topic into a table. They outlive both, so that their failure stays visible.
CREATE TABLE IF NOT EXISTS pipes (
    id TEXT PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    source_id TEXT NOT NULL,
    target_id TEXT,             -- NULL until the target exists
    settings TEXT NOT NULL,     -- JSON
    state TEXT NOT NULL,        -- running, paused or stopped
    problem TEXT,               -- why it stopped
    revision INTEGER NOT NULL,  -- increases with each change of state
    created_at INTEGER NOT NULL
);

-- A partition without a row is at offset 0.
CREATE TABLE IF NOT EXISTS pipe_positions (
    pipe_id TEXT NOT NULL,
    partition INTEGER NOT NULL,
    next_offset INTEGER NOT NULL,
    lineage INTEGER NOT NULL,
    row_count INTEGER NOT NULL,
    dead_count INTEGER NOT NULL,
    blocked INTEGER NOT NULL,   -- 1 if the pipe stopped at this offset, and 2 if it may skip what stopped it
    delay TEXT,                 -- why the last attempt failed, if it is being retried
    PRIMARY KEY (pipe_id, partition)
);
