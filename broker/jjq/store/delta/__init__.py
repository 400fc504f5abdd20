"""Keeps a Delta table equal to a topic's table. Its modules need the `delta` extra; start with `export.py`."""
