"""Pipes: `admin` stores them, `runner` reads their sources, and `worker` commits what `target` makes of a batch."""
