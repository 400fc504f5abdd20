"""`Store`, `jjq.open` and `jjq.connect`."""

from jjq.store.handle import Store
from jjq.store.opening import connect, open_store

__all__ = ["Store", "connect", "open_store"]
