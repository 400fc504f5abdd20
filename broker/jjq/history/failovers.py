"""The periods in which a shared store's database may have lost writes."""

from typing import NamedTuple


class Failover(NamedTuple):
    """A period whose writes may have been lost when the database failed over or was restored.

    The new server cannot tell whether the old one accepted any writes during this period.
    """

    since: int  # just after the last write that the database has from its predecessor
    until: int  # just before the database's own first write, or the present time if there is none yet
