"""Reads of a topic as a table. One planner turns a `Scan` into parts, and one merge reads a part."""
