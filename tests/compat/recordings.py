"""Turns observations into patterns that ignore wording and volatile values, and compares against them."""

import functools
import json
import re
from collections.abc import Iterator
from typing import Any

from tests.compat.harness import RELEASES, V0_1, V0_2, V0_3, V0_12, Release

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
# Results that were wrong in a release, with their correct values. NSQ's /stats now counts as nsqd does.
_NSQ_TOPIC = "[GET /stats?format=json&topic=log][body][topics][0]"
# The positions of a keyed table were sorted by partition, instead of following its rows.
_KEYED_POST = "POST /api/topics/typed/records?key=city&writer_id=loader&batch_id=1 arrow"
_TABLE_POSITIONS = {
    f"{path}[{row}][{field}]": value
    for path, positions in {
        "[push_table]": [(2, 0), (2, 1), (1, 0), (0, 0)],
        f"[{_KEYED_POST}][body][positions]": [(0, 2), (1, 0), (1, 1), (0, 3)],
        f"[{_KEYED_POST} (again)][body][positions]": [(0, 2), (1, 0), (1, 1), (0, 3)],
    }.items()
    for row, position in enumerate(positions)
    for field, value in zip(("partition", "offset"), position, strict=True)
}
CORRECTIONS = {
    V0_2: _TABLE_POSITIONS,
    V0_1: {
        **_TABLE_POSITIONS,
        f"{_NSQ_TOPIC}[depth]": 0,
        f"{_NSQ_TOPIC}[backend_depth]": 0,
        f"{_NSQ_TOPIC}[channels][0][message_count]": 6,
    },
}


# Up to 0.12.0, a new topic in a directory had no compression. These probes create topics, some on an older broker.
_CREATE_TOPICS = ("cli", "embedded", "flight", "http", "remote")
_DEFAULT_COMPRESSION = "<null or zstd>"


@functools.cache
def load(release: Release, name: str) -> Any:
    text = (release.recorded / f"{name}.json").read_text(encoding="utf-8")
    if release <= V0_12 and name in _CREATE_TOPICS:
        text = text.replace('"compression": null', f'"compression": "{_DEFAULT_COMPRESSION}"')
    return json.loads(text)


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


def cursor_gained_topic_and_lineage(expected: Any, actual: Any, path: str) -> bool:
    """Resuming from plain offsets could skip records after a failover, or in a recreated topic."""
    if not path.endswith(("[next]", "[id]")) or not re.fullmatch(r"(<12 hex digits>=[\d:,]+@0;?)+", str(actual)):
        return False
    with_topics = actual.replace("@0", "")
    offsets = with_topics.partition("=")[2]
    of_subscriber = ",".join(f"{each}:0" for each in offsets.split(","))
    return expected == (with_topics if "?topics=" in path else of_subscriber if "/subscribers/" in path else offsets)


def relative_stream_opens_with_an_event(expected: Any, actual: Any, path: str) -> bool:
    """Some clients ignore an ID without data, and lost records if they reconnected before their first event."""
    match = re.fullmatch(r"\[(.*)\]\[0\]\[(event|data)\]", path)
    if not match or re.search(r"Last-Event-ID|start=(?!latest|-)", match[1]):
        return False
    return expected is None and actual == {"event": "jjq-start", "data": ""}[match[2]]


# Changes that clients could see, by the release that made them. They apply only to the recordings of earlier releases.
# Do not add to them: put a new form in a new field, and a new event behind an option.
EXCEPTIONS = {V0_3: (cursor_gained_topic_and_lineage, relative_stream_opens_with_an_event)}


def differences(expected: Any, actual: Any, path: str = "", release: Release | None = None) -> Iterator[str]:
    """Describes each place where `actual` breaks the pattern. Objects may have additional keys."""
    expected = CORRECTIONS.get(release, {}).get(path, expected)
    if expected == _DEFAULT_COMPRESSION and actual in (None, "zstd"):
        return
    for changed_in, exceptions in EXCEPTIONS.items():
        if release and release < changed_in and any(each(expected, actual, path) for each in exceptions):
            return
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, value in expected.items():
            if key in actual:
                yield from differences(value, actual[key], f"{path}[{key}]", release)
            else:
                yield f"{path}[{key}] is missing"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, pair in enumerate(zip(expected, actual, strict=True)):
            yield from differences(*pair, f"{path}[{index}]", release)
    elif expected not in (ANY, type_of(actual)) and (expected != actual or type_of(expected) != type_of(actual)):
        yield f"{path} was {expected!r} and is now {actual!r}"


def assert_compatible(name: str, actual: Any, *releases: Release) -> None:
    """Compares an observation with the recordings of the given releases, or of all."""
    for release in releases or RELEASES:
        found = list(differences(load(release, name), json.loads(json.dumps(actual)), release=release))
        assert not found, "\n".join([f"differences from recorded/{release}/{name}.json:", *found])


def entries(name: str) -> list[Any]:
    """Test parameters `release, key` for every entry of every release's recording."""
    return [(release, key) for release in RELEASES for key in load(release, name)]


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
