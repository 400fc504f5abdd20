"""Tells a reused field number from a rename, by the order of a subject's versions.

Kafka Connect numbers fields by position. If version 1 has `fax = 2`, version 2 has no such number, and version 3 has
`email = 2`, then `email` begins a second *generation* of that number. Only the names of one generation share a column.
A generation also ends when its field moves to another number.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any


@dataclass
class FieldHistory:
    """What a decoder has learned of a subject. Spark's driver passes it to the tasks."""

    subject: str | None = None
    prefixes: set[bytes] = field(default_factory=set)  # of the schemas that have been considered
    changes: list[str] = field(default_factory=list)  # the warnings about renamed and renumbered fields
    _generations: dict[tuple[str, int], dict[str, int]] = field(default_factory=dict)  # by type, number and name
    _latest_names: dict[str, dict[int, str]] = field(
        default_factory=dict
    )  # by type and number, the last version's names

    def add_version(self, messages: Iterable[Any]) -> None:
        """Record the field names in the subject's next schema version, and assign each a generation.

        A renamed field keeps its generation. A number that is reused for an unrelated field starts a new generation.
        """
        for message in messages:
            previous_names = self._latest_names.get(message.full_name, {})
            for member in message.fields:
                by_name = self._generations.setdefault((message.full_name, member.number), {})
                previous_name = previous_names.get(member.number)
                if previous_name is None or previous_name in message.fields_by_name:
                    generation = max(by_name.values(), default=-1) + 1
                else:
                    generation = by_name[previous_name]
                by_name.setdefault(member.name, generation)
            self._latest_names[message.full_name] = {member.number: member.name for member in message.fields}

    def generation(self, member: Any) -> int:
        """Return how many unrelated fields are known to have had a field's number before it."""
        by_name = self._generations.get((member.containing_type.full_name, member.number), {})
        return by_name.get(member.name, 0)
