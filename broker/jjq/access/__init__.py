"""One topic's definition, log and stages, on which scans, handles and write plans are built."""
