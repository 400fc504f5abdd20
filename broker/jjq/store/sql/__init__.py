"""SQL on topics, run by DuckDB in the caller's process."""
