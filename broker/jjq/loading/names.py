"""Matches the column names of a file to those of a topic."""

import re
import shlex
import unicodedata
from collections.abc import Collection, Sequence

from jjq.columns.schema import describe_unknown_columns
from jjq.errors import SchemaMismatch
from jjq.loading.sources import InputSource

_SEPARATOR = re.compile(r"((?<=\d)[\s_-]+(?=\d))|(?<=[^\W_])[\s_-]+(?=\w)")


def normalize(name: str) -> str:
    """Remove differences in case, Unicode composition and word separators.

    A leading underscore is significant, and so is a separator between digits: q1_1 is not q11.
    """
    return _SEPARATOR.sub(lambda match: "_" if match[1] else "", _fold_name(name))


def _fold_name(name: str) -> str:
    return unicodedata.normalize("NFC", name).strip().casefold()


def match_names(names: Sequence[str], known_names: Collection[str]) -> list[str]:
    """Replace each name with the known name that it spells differently, if there is exactly one."""
    candidates: dict[str, list[str]] = {}
    for name in set(known_names).difference(names):
        candidates.setdefault(normalize(name), []).append(name)
    matches = ([] if name in known_names else candidates.pop(normalize(name), []) for name in names)
    return [spellings[0] if len(spellings) == 1 else name for name, spellings in zip(names, matches, strict=True)]


def target_names(source: InputSource, names: Sequence[str], known_names: Collection[str]) -> dict[int, str]:
    """Map the position of each column that is not dropped to its name in the topic."""
    options = source.options
    flag_spellings = match_names(names, {*options.rename, *options.drop})
    source.unused_names.difference_update(flag_spellings)
    loaded_names = {
        index: options.rename.get(name, name) for index, name in enumerate(flag_spellings) if name not in options.drop
    }
    targets = match_names(list(loaded_names.values()), known_names)
    if len(set(targets)) < len(targets):
        repeated_name = next(name for name in targets if targets.count(name) > 1)
        raise SchemaMismatch(f"{source.name}: two columns have the name {repeated_name!r}; use --rename or --drop")
    pairs = zip(loaded_names.values(), targets, strict=True)
    if respellings := [f"{name!r} as {target!r}" for name, target in pairs if _fold_name(name) != _fold_name(target)]:
        source.warn_once(f"loading {', '.join(respellings)}; --rename overrides this")
    return dict(zip(loaded_names, targets, strict=True))


def describe_unknown(names: Sequence[str], columns: Sequence[str]) -> str:
    name = shlex.quote(names[0][:100])
    return (
        f"the topic has {describe_unknown_columns(names, columns)}; its columns are {', '.join(columns)}; use --drop {name}, "
        f"--rename {name}=COLUMN or `jjq topic alter TOPIC --add-column {name}:TYPE`"
    )
