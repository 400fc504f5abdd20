"""The names by which `pyspark_jjq.Table` gives a MERGE's target an alias.

`mergeInto` takes only a table's name, and the last parts of that name qualify the columns. The name
`` `orders$merge$ID`.t `` therefore stands for the topic `orders` with the alias `t`. No topic's name has a `$`.
"""

from typing import NamedTuple

from pyspark_jjq.adapter.messages import CatalogRequest

_COMMANDS = ("merge", "update", "delete")


class AliasedTarget(NamedTuple):
    """`command` is the call that the MERGE implements. `statement_id` is stored with the version that it writes."""

    topic: str
    command: str
    statement_id: str

    @property
    def schema_name(self) -> str:
        return "$".join(self)


def resolve_alias(request: CatalogRequest) -> CatalogRequest:
    """Return the request about the topic that an aliased name stands for. Other requests are returned unchanged."""
    parts = next(iter(request.get("namespace", ())), "").split("$")
    if len(parts) != len(AliasedTarget._fields) or parts[1] not in _COMMANDS:
        return request
    target = AliasedTarget(*parts)
    return {
        **request,
        "namespace": [],
        "name": target.topic,
        "call": target.command,
        "statement_id": target.statement_id,
    }
