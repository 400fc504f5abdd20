"""POSIX features that modules refer to when they are imported.

Windows lacks them. There, jjq can be imported and used as a client, and `require` rejects anything that opens a store.
"""

from jjq.errors import Hint, StoreError

__all__ = ["AVAILABLE", "F_RDLCK", "F_UNLCK", "F_WRLCK", "fcntl", "require", "resource"]

try:
    import fcntl
    import resource

    AVAILABLE = True
except ImportError:
    fcntl = resource = None  # type: ignore[assignment]
    AVAILABLE = False

F_RDLCK, F_WRLCK, F_UNLCK = (fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK) if AVAILABLE else (0, 0, 0)


def require() -> None:
    """Raises StoreError if this system cannot open a store."""
    if not AVAILABLE:
        advice = "run `jjq serve` on Linux, macOS or WSL, and"
        raise StoreError(
            "opening a store needs POSIX file locks, which Windows does not have",
            hint=Hint(f"{advice} use jjq.connect('jjq://HOST:4750')", cli=f"{advice} pass --broker jjq://HOST:4750"),
        )
