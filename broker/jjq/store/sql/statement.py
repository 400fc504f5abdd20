"""Checks that a statement is a query, and finds the names in it with DuckDB's parser."""

import json
from dataclasses import dataclass, field
from typing import Any

from jjq.columns.schema import METADATA_TYPES
from jjq.errors import InvalidArgument

_OVERWRITE = "store.overwrite_topic or `jjq topic overwrite`"
_ADVICE = {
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
class QueryNames:
    """The dotted names of a query's tables, and the lower-case names of the columns that it mentions."""

    tables: set[tuple[str, ...]] = field(default_factory=set)
    columns: set[str] = field(default_factory=set)
    _compared_columns: set[str] = field(default_factory=set)  # metadata columns that the query would compare implicitly

    @classmethod
    def of(cls, connection: Any, query: str) -> QueryNames:
        """Parses a query and collects its names. Raises InvalidArgument unless it is one query that can run."""
        statements = connection.extract_statements(query)
        if len(statements) != 1:
            raise InvalidArgument(f"sql takes one query, not {len(statements)} statements")
        ((text,),) = connection.execute("SELECT json_serialize_sql(?)", [query]).fetchall()
        tree = json.loads(text)
        kind = statements[0].type.name
        if kind != "SELECT" or tree["error"]:
            raise _not_a_query_error(kind)
        names = cls()
        names._visit(tree, {})
        metadata = names.columns & names._compared_columns
        if metadata:
            raise InvalidArgument(
                f"the query mentions {min(metadata)}, so NATURAL JOIN, PIVOT, or * with DISTINCT, GROUP BY ALL, UNION, "
                "EXCEPT or INTERSECT, would compare that column too; join with USING, give PIVOT a GROUP BY, "
                "and list the columns in place of *"
            )
        return names

    def _visit(self, node: Any, ctes: dict[str, set[str]]) -> set[str]:
        """Collects the names in a node of the syntax tree, and in its children.

        Returns the metadata columns that the node's rows get through *, if the query mentions them.
        `ctes` has that result for each common table expression in scope.
        """
        if isinstance(node, list):
            return set().union(*(self._visit(child, ctes) for child in node))
        if not isinstance(node, dict):
            return set()
        for cte in node.pop("cte_map", {}).get("map", ()):
            ctes = ctes | {cte["key"].lower(): self._visit(cte["value"], ctes)}
        star_columns: set[str] = set()
        match node.get("type"):
            case "RECURSIVE_CTE_NODE":
                star_columns = self._visit(node.pop("left"), ctes)
                ctes = ctes | {node["cte_name"].lower(): star_columns}
            case "BASE_TABLE":
                path = tuple(node["qualified_name"]["path"])
                if len(path) == 1 and path[0].lower() in ctes:
                    return ctes[path[0].lower()]
                self.tables.add(path)
                star_columns = set(METADATA_TYPES)
            case "COLUMN_REF":
                self.columns.add(node["column_names"][-1].lower())
            case "JOIN":
                self.columns.update(name.lower() for name in node["using_columns"])
            case "SHOW_REF" if not node.get("query"):
                raise InvalidArgument(
                    "sql sees only the topics that a query names; use store.topics or `jjq topic list`"
                )
            case "INSERT_QUERY_NODE" | "UPDATE_QUERY_NODE" | "DELETE_QUERY_NODE":
                raise _not_a_query_error(node["type"].removesuffix("_QUERY_NODE"))
        children = {key: self._visit(child, ctes) for key, child in node.items()}
        if node.get("type") == "SELECT_NODE":
            for expression in node["select_list"]:
                if expression["type"] == "STAR" and not expression["expr"]:
                    star_columns |= children["from_table"] - _excluded_columns(expression)
        else:
            star_columns = star_columns.union(*children.values())
        if node.get("type") == "PIVOT" and node["aggregates"]:
            pivot_names = QueryNames()
            pivot_names._visit([node["aggregates"], node["pivots"]], ctes)
            star_columns = set() if node["groups"] else star_columns - pivot_names.columns
        if _compares_all_columns(node):
            self._compared_columns |= star_columns
        return star_columns


def _compares_all_columns(node: dict[str, Any]) -> bool:
    """Returns whether a node joins, groups or removes duplicates by columns that it does not list."""
    return (
        node.get("ref_type") == "NATURAL"
        or any(modifier.get("distinct_on_targets") == [] for modifier in node.get("modifiers", ()))
        or ("setop_type" in node and not (node["setop_type"].startswith("UNION") and node["setop_all"]))
        or node.get("union_all") is False  # a recursive UNION
        or node.get("aggregate_handling") == "FORCE_AGGREGATES"  # GROUP BY ALL
        or (node.get("type") == "PIVOT" and bool(node["aggregates"]))
    )


def _excluded_columns(star: dict[str, Any]) -> set[str]:
    """Returns the lower-case column names in `* EXCLUDE (...)`."""
    names = [*star["exclude_list"], *(name["column"] for name in star["qualified_exclude_list"])]
    return {name.lower() for name in names}


def _not_a_query_error(kind: str) -> InvalidArgument:
    return InvalidArgument(f"sql cannot run this statement, only queries; use {_ADVICE.get(kind, 'a SELECT')}")
