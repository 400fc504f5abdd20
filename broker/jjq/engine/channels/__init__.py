"""Channels: leasing records, dealing them to consumers, and dead letters."""
