"""Recognises JSON objects whose keys are data, such as IDs, so that a map suits them better than a struct."""

import re
from collections.abc import Collection

MANY_KEYS = 50
_MIN_ID_KEYS = 10
_ID = re.compile(r"^\d+$|\d{3}|\w@\w|[0-9a-f]{8}", re.IGNORECASE)


def keys_rarely_repeat(distinct_keys: int, largest_object: int) -> bool:
    """Return whether some objects have many keys in all, of which even the largest object has few."""
    return distinct_keys > max(MANY_KEYS, 3 * largest_object)


def keys_resemble_ids(keys: Collection[str]) -> bool:
    """Return whether most keys are numbers, dates, email addresses or similar codes."""
    id_count = sum(1 for key in keys if _ID.search(key))
    return id_count >= max(_MIN_ID_KEYS, 0.75 * len(keys))
