-- A cache of the min/max statistics in the footers of sealed files. The rows of a file are deleted with its segment.
CREATE TABLE IF NOT EXISTS file_statistics (
    uuid TEXT NOT NULL REFERENCES segments (uuid) ON DELETE CASCADE,
    name TEXT NOT NULL, -- of a column or nested field. A file without a suitable one has a row with an empty name
    low TEXT,
    high TEXT,
    nulls INTEGER,      -- NULL if the footer has no statistics for the column
    PRIMARY KEY (uuid, name)
);
