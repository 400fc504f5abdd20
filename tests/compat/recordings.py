"""Turns observations into patterns that ignore wording and volatile values, and compares against them."""

import functools
import json
import re
from collections.abc import Iterator
from typing import Any

from tests.compat.harness import LATEST, Release
from tests.compat.intended_changes import INTENDED_CHANGES

ANY = "<any>"
# Only the type is pinned for prose, and for values that depend on the machine, the clock or file sizes.
TYPE_ONLY = re.compile(
    r"message|error|reason|version|host|hostname|broadcast_address|pid|path|boot_id|requests|streams|start_time"
    r"|seconds|bytes|bytes_(read|written)|(?!max_|segment_|retention_).*_bytes|.*_s|.*_at|at"
    r"|connect_ts|length|meta_crc|segments|to_compact"
)
# Only the presence is pinned for values that background threads set, and only the keys for the cache.
PRESENCE_ONLY = {"maintenance", "subscriptions"}
# The parts of a string that differ from run to run. Times before 2025 are the probes' own, and stay as they are.
VOLATILE = re.compile(
    r"(?P<time>(?!202[0-4])20[2-9]\d-\d\d-\d\dT[\d:.]+)"
    r"|(?P<uuid>\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b)"
    r"|(?P<hex>\b[0-9a-f]{8,32}\b)"
)


@functools.cache
def load(name: str, release: Release = LATEST) -> Any:
    """Return a recording, with the values that have changed on purpose since."""
    recording = json.loads((release.recorded / f"{name}.json").read_text(encoding="utf-8"))
    for change in INTENDED_CHANGES:
        if change.recording_name == name:
            change.apply(recording)
    return recording


def save(release: Release, name: str, entries: dict[str, Any]) -> None:
    """Writes one entry per line, so that a diff shows which entries changed."""
    lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items())
    (release.recorded / f"{name}.json").write_text(f"{{\n{lines}\n}}\n", encoding="utf-8")


def type_of(value: Any) -> str:
    return {bool: "<boolean>", int: "<number>", float: "<number>", str: "<string>"}.get(type(value), ANY)


def shape(value: Any) -> Any:
    """Keeps the keys of nested objects and drops all values."""
    return {key: shape(each) for key, each in value.items()} if isinstance(value, dict) else ANY


def forms(value: Any) -> Any:
    """Replaces the times and IDs inside strings with their form, so that the rest is compared exactly."""

    def form(match: re.Match[str]) -> str:
        if match["time"]:
            return f"<time {re.sub('[0-9]', '9', match[0])}>"
        return "<uuid>" if match["uuid"] else f"<{len(match[0])} hex digits>"

    if isinstance(value, dict):
        return {key: forms(each) for key, each in value.items()}
    if isinstance(value, list):
        return [forms(each) for each in value]
    return VOLATILE.sub(form, value) if isinstance(value, str) else value


def pattern(first: Any, second: Any, key: str = "") -> Any:
    """Combines the observations of two runs. Values that differ, such as IDs, become placeholders."""
    if key in PRESENCE_ONLY:
        return ANY
    if key == "hot":
        return shape(first)
    if isinstance(first, dict) and isinstance(second, dict):
        return {name: pattern(first[name], second[name], name) for name in first if name in second}
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return [pattern(*pair, key) for pair in zip(first, second, strict=True)]
    if first == second and (first == ANY or str(first).startswith("<time ") or not TYPE_ONLY.fullmatch(key)):
        return first
    return type_of(first) if type_of(first) == type_of(second) else ANY


def differences(expected: Any, actual: Any, path: str = "") -> Iterator[str]:
    """Describes each place where `actual` breaks the pattern. Objects may have additional keys."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            if key in actual:
                yield from differences(value, actual[key], f"{path}[{key}]")
            else:
                yield f"{path}[{key}] is missing"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, pair in enumerate(zip(expected, actual, strict=True)):
            yield from differences(*pair, f"{path}[{index}]")
    elif expected not in (ANY, type_of(actual)) and (expected != actual or type_of(expected) != type_of(actual)):
        yield f"{path} was {expected!r} and is now {actual!r}"


def assert_compatible(name: str, actual: Any, release: Release = LATEST) -> None:
    """Compares an observation with its recording."""
    found = list(differences(load(name, release), json.loads(json.dumps(actual))))
    assert not found, "\n".join([f"differences from recorded/{release}/{name}.json:", *found])


def signature_breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """Describes why a call that fits the old parameters would fail or change meaning with the new ones."""
    if new["positional"][: len(old["positional"])] != old["positional"]:
        yield f"positional parameters were {old['positional']} and are now {new['positional']}"
    for name in set(old["keywords"]) - set(new["keywords"]):
        yield f"keyword {name} is missing"
    for name in {*new["positional"], *new["keywords"]} - {*old["positional"], *old["keywords"], *new["defaults"], "*"}:
        yield f"new parameter {name} has no default"
    for name, default in old["defaults"].items():
        if name not in new["defaults"] or default not in ("...", new["defaults"][name]):
            yield f"the default of {name} is no longer {default}"
