"""Writes as values: what a write changes, and the conditions under which it commits."""
