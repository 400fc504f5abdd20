"""Removal of local paths from the text that clients see."""

import re

# Matches absolute file paths, but not this server's routes.
_PATH = re.compile(r"(?<![\w.:/}])/(?!(?:api|topic|channel|static)/)(?:[\w.@+-]+/)+[\w.@+-]*")


def without_paths(text: str, location: str) -> str:
    """Redact the store's location and other file paths, which operating system errors may contain."""
    text = re.sub(rf"{re.escape(location)}/[^\s:;,'\")]*", "(a store file)", text)
    return _PATH.sub("(a file)", re.sub(rf"(the store at )?{re.escape(location)}", "the store", text))
