"""Loads the catalog's named statements and the scripts that define its tables."""

from __future__ import annotations

import re
from importlib import resources

from jjq.catalog import meta_keys


def load_scripts(package: str, folder: str) -> dict[str, str]:
    """Loads a folder's SQL files, by name without the suffix and in name order."""
    entries = sorted(resources.files(package).joinpath(folder).iterdir(), key=lambda entry: entry.name)
    return {e.name.removesuffix(".sql"): e.read_text(encoding="utf-8") for e in entries if e.name.endswith(".sql")}


def load_queries(package: str) -> dict[str, str]:
    """Loads the named statements from all files in a package's `queries` folder."""
    queries: dict[str, str] = {}
    for script in load_scripts(package, "queries").values():
        sections = re.split(r"^-- name: (\w+)\n", script, flags=re.MULTILINE)
        queries.update((name, body.strip()) for name, body in zip(sections[1::2], sections[2::2], strict=True))
    return queries


QUERIES = load_queries("jjq.catalog") | meta_keys.statements()


def migrations() -> list[tuple[int, str]]:
    """Returns (number, SQL) for each migration, in order. A version of jjq refuses a catalog with a later number."""
    return [(int(name), sql) for name, sql in load_scripts("jjq.catalog", "migrations").items()]


def additions() -> dict[str, str]:
    """The scripts that add tables and indexes which older versions can ignore. Every backend runs them.

    They use only CREATE ... IF NOT EXISTS, and never change once released.
    """
    return load_scripts("jjq.catalog", "additions")
