"""Spark's real-time mode for a catalog's tables. Each task of the Java adapter runs a source or sink in a child process."""
