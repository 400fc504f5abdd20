"""The periods in which a shared store's database may have lost writes."""

from typing import NamedTuple


class Failover(NamedTuple):
    """A restore counts as a failover. The database cannot tell whether its predecessor had any further writes."""

    since: int  # just after the last write that the database has from its predecessor
    until: int  # just before the database's own first write, or the present time if there is none yet
