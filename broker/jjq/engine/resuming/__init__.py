"""Where a streaming query may start, and which writer owns its subscriber."""
