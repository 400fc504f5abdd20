"""`lookup`, which joins a DataFrame with a keyed topic's table by reading only the rows of its keys."""
