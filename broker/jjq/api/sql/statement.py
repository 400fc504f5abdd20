"""Checks that a statement is a query, and finds the names in it with DuckDB's parser."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from typing import Any

from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument

_OVERWRITE = "store.overwrite_topic or `jjq topic overwrite`"
_INSTEAD = {
    "INSERT": "topic.push_table or `jjq push`",
    "UPDATE": _OVERWRITE,
    "MERGE_INTO": f"topic.push_table on a keyed topic, {_OVERWRITE}",
    "DELETE": "store.delete_rows or `jjq topic delete-rows`",
    "CREATE": "store.create_topic or `jjq topic create`",
    "ALTER": "store.alter_topic or `jjq topic alter`",
    "DROP": "store.delete_topic or `jjq topic delete`",
    "COPY": "`jjq push` to load a file, or `jjq sql QUERY FILE` to write one",
    "EXPLAIN": "store.sql(query).explain()",
    "MULTI": "a SELECT, and list the values of any PIVOT with ON column IN (...)",
}


@dataclass
class Names:
    """The dotted names of a query's tables, and the lower-case names of the columns that it mentions."""

    tables: set[tuple[str, ...]] = field(default_factory=set)
    columns: set[str] = field(default_factory=set)
    _compares_unnamed_columns: bool = False

    @classmethod
    def of(cls, connection: Any, query: str) -> Names:
        statements = connection.extract_statements(query)
        if len(statements) != 1:
            raise InvalidArgument(f"sql takes one query, not {len(statements)} statements")
        ((text,),) = connection.execute("SELECT json_serialize_sql(?)", [query]).fetchall()
        tree, kind = json.loads(text), statements[0].type.name
        if kind != "SELECT" or tree["error"]:
            raise _refusal(kind)
        names = cls()
        names._visit(tree, frozenset())
        if names._compares_unnamed_columns and (metadata := names.columns & METADATA_TYPES.keys()):
            raise InvalidArgument(
                f"the query mentions {min(metadata)}, so NATURAL JOIN, or * with DISTINCT, UNION, EXCEPT or INTERSECT, "
                "would compare that column too; join with USING, and list the columns in place of *"
            )
        return names

    def _visit(self, node: Any, defined: frozenset[str]) -> None:
        """`defined` has the names of the common table expressions in scope."""
        if isinstance(node, list):
            for child in node:
                self._visit(child, defined)
        if not isinstance(node, dict):
            return
        for entry in node.pop("cte_map", {}).get("map", ()):
            self._visit(entry["value"], defined)
            defined |= {entry["key"].lower()}
        self._compares_unnamed_columns |= _compares_unnamed_columns(node)
        match node.get("type"):
            case "RECURSIVE_CTE_NODE":
                self._visit(node.pop("left"), defined)
                defined |= {node["cte_name"].lower()}
            case "BASE_TABLE":
                path = tuple(node["qualified_name"]["path"])
                if len(path) > 1 or path[0].lower() not in defined:
                    self.tables.add(path)
            case "COLUMN_REF":
                self.columns.add(node["column_names"][-1].lower())
            case "JOIN":
                self.columns.update(name.lower() for name in node["using_columns"])
            case "SHOW_REF" if not node.get("query"):
                raise InvalidArgument(
                    "sql sees only the topics that a query names; use store.topics or `jjq topic list`"
                )
            case str(kind) if write := re.fullmatch("(INSERT|UPDATE|DELETE)_QUERY_NODE", kind):
                raise _refusal(write[1])
        self._visit(list(node.values()), defined)


def _compares_unnamed_columns(node: dict[str, Any]) -> bool:
    is_distinct = any(modifier.get("distinct_on_targets") == [] for modifier in node.get("modifiers", ()))
    is_set_operation = "setop_type" in node and not (node["setop_type"].startswith("UNION") and node["setop_all"])
    return node.get("ref_type") == "NATURAL" or ((is_distinct or is_set_operation) and _selects_all(node))


def _selects_all(node: dict[str, Any]) -> bool:
    """Whether a query, or an operand of a set operation, selects * without excluding anything."""
    stars = (item for item in node.get("select_list", ()) if item["type"] == "STAR")
    return any(not (star["exclude_list"] or star["qualified_exclude_list"] or star["expr"]) for star in stars) or any(
        map(_selects_all, node.get("children", ()))
    )


def _refusal(kind: str) -> InvalidArgument:
    return InvalidArgument(f"sql cannot run this statement, only queries; use {_INSTEAD.get(kind, 'a SELECT')}")
