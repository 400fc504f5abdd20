"""Loads the catalog's named statements and the scripts that define its tables."""

import json
import re
from importlib import resources

from jjq.catalog import meta_keys
from jjq.history.continuation import CORRECT


def _config_pattern(name: str, value: object) -> str:
    """Returns the pattern for LIKE that finds an entry in a topic's stored settings and state."""
    return f"'%{json.dumps(name)}: {json.dumps(value)}%'"


# Text that statements include as `{name}`. Only these fragments know how `topics.config` is written.
_FRAGMENTS = {
    "ephemeral": _config_pattern("ephemeral", True),
    "producer_timestamps": _config_pattern("timestamps", "producer"),
    "correcting": _config_pattern("mode", CORRECT),
    "renamed": """'%"former_names": %'""",
    "is_earlier": "substr(name, 1, 10) = '#replaced-'",  # the condition of the index `earlier_topics`
    "replaced_at": (  # that index's second column: `Tenure.swapped_at` as text
        """CASE instr(config, '"swapped_at": ') WHEN 0 THEN '' """
        """ELSE substr(config, instr(config, '"swapped_at": ') + 14, 16) END"""
    ),
    "is_not_retired": "NOT EXISTS (SELECT 1 FROM meta WHERE key = 'retired ' || t.id)",
    "topic_of_key": (  # `packs.topic_of` for a row of `uploads`
        "substr(key, CASE instr(key, '@') WHEN 0 THEN 6 ELSE instr(key, '@') + 1 END, 32)"
    ),
    "hidden_topics": (  # each topic's row, with the records and bytes of its closed segments
        "SELECT t.id, t.name, t.partitions, t.config, t.schema_version, t.created_at, s.schema, "
        "(SELECT COALESCE(SUM(end_offset - start_offset), 0) FROM partitions WHERE topic_id = t.id) "
        "- (SELECT COALESCE(SUM(end_offset - base), 0) FROM segments WHERE topic_id = t.id AND kind = 'lost'), "
        "(SELECT COALESCE(SUM(length), 0) FROM segments WHERE topic_id = t.id) "
        "FROM topics t JOIN topic_schemas s ON s.topic_id = t.id AND s.version = t.schema_version"
    ),
    "awake_ids": (  # see catalog/dormant.py; with open ranges, PostgreSQL would expect so many rows that it uses JIT
        "SELECT id FROM topics WHERE name > '#' AND name < '#replaced-' "
        "UNION ALL SELECT id FROM topics WHERE name > '#replaced.' AND name < '~' "
        "UNION ALL SELECT substr(key, 7) FROM meta WHERE key > 'awake ' AND key < 'awake!'"
    ),
}


def load_scripts(package: str, folder: str) -> dict[str, str]:
    """Loads a folder's SQL files, by name without the suffix and in name order."""
    entries = sorted(resources.files(package).joinpath(folder).iterdir(), key=lambda entry: entry.name)
    return {e.name.removesuffix(".sql"): e.read_text(encoding="utf-8") for e in entries if e.name.endswith(".sql")}


def load_queries(package: str) -> dict[str, str]:
    """Loads the named statements from all files in a package's `queries` folder."""
    queries: dict[str, str] = {}
    for script in load_scripts(package, "queries").values():
        for name, fragment in _FRAGMENTS.items():
            script = script.replace(f"{{{name}}}", fragment)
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
