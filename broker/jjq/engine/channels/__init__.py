"""Channels: leasing records, dispatching them to consumers, and dead letters."""
