"""Producers, and the other writers that are built on `Topic`."""
