"""Spark's real-time mode. Each task of the adapter runs a source or sink in a child of the host."""
