"""Pipes: `admin` stores them, `runner` reads each `source`, and `worker` commits a batch to its `target`."""
