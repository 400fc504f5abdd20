"""A process follows each partition once, for all the consumers that wait at its end."""
