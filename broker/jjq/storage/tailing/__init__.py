"""Tail caches: a process tails each partition once, for all the consumers that wait at its end."""
