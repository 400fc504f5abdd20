"""The base class of objects that cannot be sent to another process."""

from typing import NoReturn, Self


class ProcessBound:
    """Refuses pickling with a clear error.

    A working copy would have to carry the store's token or password, to wherever the pickle goes.
    """

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "cannot pickle a jjq store or one of its handles, such as a topic, because they belong to one process; "
            "send names or records instead, and call jjq.open or jjq.connect in the other process"
        )

    def __copy__(self) -> Self:
        """Makes the usual shallow copy, which would otherwise call `__reduce__`."""
        copy = object.__new__(type(self))
        copy.__dict__.update(self.__dict__)
        return copy
