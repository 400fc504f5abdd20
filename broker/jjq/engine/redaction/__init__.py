"""Erases values from stored records, which keep their offsets and timestamps."""
