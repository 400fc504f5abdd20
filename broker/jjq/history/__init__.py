"""The values that describe a table's past: its versions, swaps, continuations, epochs and writers' runs."""
