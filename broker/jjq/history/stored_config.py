"""The stored form of a topic's settings and state: one JSON object, in the catalog, in its file and on the wire."""

import functools
import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from jjq.config import TopicConfig
from jjq.history.continuation import Continuation, CopiedPartition
from jjq.history.reverted_topics import RevertedTopic
from jjq.history.swap_record import (
    BackdatedRange,
    CorrectedCopy,
    UnkeyedTopic,
)
from jjq.history.topic_state import (
    EarlierNameUse,
    Emptying,
    ErasedTimes,
    FormerName,
    RedactionRecord,
    Rollback,
    StoredState,
)

_SWAP = "swap"  # the entry that has the four records of `swap_record.py`
_SWAP_RECORDS = ("tenure", "succession", "revert", "draft")
_DEFAULTS = StoredState()
# Formats 1 to 3 store one of these before `sync`. The last is also the `key` of a topic that has bases but no key.
_TYPES_CHANGED = "upgrade jjq (column types changed): "
_KEYED = "upgrade jjq (keyed topic): "
_TABLE = "upgrade jjq (sequence_by or history): "


class StoredConfig:
    """An immutable JSON object with two typed views, `settings` and `state`, each parsed on first use.

    A change rewrites only the entries that it affects. All others stay as they were read, including those of a later
    release, because a draft stores a checksum of them.
    """

    def __init__(self, entries: Mapping[str, Any]) -> None:
        self.entries = entries

    @classmethod
    def of(cls, settings: TopicConfig, state: StoredState = _DEFAULTS) -> StoredConfig:
        return cls({}).with_state(state).with_settings(settings)

    @classmethod
    def load(cls, stored_entries: Mapping[str, Any]) -> StoredConfig:
        """Takes parsed JSON, and leaves out the markers that formats 1 to 3 put in `sync` and `key`."""
        entries = dict(stored_entries)
        if isinstance(sync := entries.get("sync"), str):
            entries["sync"] = sync.removeprefix(_TABLE).removeprefix(_KEYED).removeprefix(_TYPES_CHANGED)
        if entries.get("key") == _TABLE:
            entries["key"] = None
        return cls(entries)

    @staticmethod
    @functools.lru_cache(maxsize=512)  # most commits and lookups read the row of a topic that has not changed
    def parse(text: str) -> StoredConfig:
        return StoredConfig.load(json.loads(text))

    def to_json(self) -> str:
        return json.dumps(self.entries)

    @functools.cached_property
    def settings(self) -> TopicConfig:
        """Raises InvalidArgument if they are damaged."""
        return TopicConfig.from_dict(self.entries)

    @functools.cached_property
    def state(self) -> StoredState:
        values = _load_fields(StoredState._fields, self.entries)
        if swap_fields := self.entries.get(_SWAP):
            for name in _SWAP_RECORDS:
                empty_record = getattr(_DEFAULTS, name)
                values[name] = empty_record._replace(**_load_fields(empty_record._fields, swap_fields))
        if self.entries.get("history_us"):
            values["had_history"] = True
        return StoredState(**values)

    def with_settings(self, settings: TopicConfig) -> StoredConfig:
        entries = settings.to_dict()
        entries |= {name: value for name, value in self.entries.items() if name not in entries}
        if settings.history_us or self.state.had_history:  # the bases outlast the setting
            entries["had_history"] = True
        return StoredConfig(entries)

    def with_state(self, state: StoredState) -> StoredConfig:
        entries = dict(self.entries)
        for name, old_value, value, default in zip(state._fields, self.state, state, _DEFAULTS, strict=True):
            if value is old_value or value == old_value:
                continue
            if name in _SWAP_RECORDS:
                entries[_SWAP] = _dump_swap_records(state)
            elif value == default:
                entries.pop(name, None)
            else:
                entries[name] = _FORMS.get(name, _PLAIN).dump(value)
        return StoredConfig(entries)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StoredConfig) and (other is self or other.entries == self.entries)

    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> tuple[type[StoredConfig], tuple[Mapping[str, Any]]]:
        return StoredConfig, (self.entries,)

    def __repr__(self) -> str:
        return f"StoredConfig({self.entries!r})"


class _Form(NamedTuple):
    """How a field is stored, if its value is not plain JSON or its name differs."""

    load: Callable[[Any], Any]
    dump: Callable[[Any], Any]
    stored_name: str | None = None


def _list_of(kind: Callable[..., tuple[Any, ...]]) -> _Form:
    """The form of a sequence of named tuples, which are stored as lists."""
    return _Form(lambda items: [kind(*item) for item in items], lambda items: [list(item) for item in items])


def _object_of(kind: Any) -> _Form:
    """The form of a named tuple that is stored with the names of its fields."""
    return _Form(lambda fields: kind(**{name: fields[name] for name in kind._fields if name in fields}), kind._asdict)


def _load_redaction(fields: Mapping[str, Any]) -> RedactionRecord:
    return RedactionRecord(
        at=int(fields.get("at", 0)),
        finished=bool(fields.get("finished", True)),
        times=[ErasedTimes(*entry) for entry in fields.get("times", ())],
        keys_end={int(partition): end for partition, end in fields.get("keys_end", {}).items()},
        effects=fields.get("effects", ()),
    )


def _dump_redaction(record: RedactionRecord) -> dict[str, Any]:
    fields = {"at": record.at, "finished": record.finished, "times": [list(entry) for entry in record.times]}
    if record.keys_end:
        fields["keys_end"] = {str(partition): end for partition, end in record.keys_end.items()}
    if record.effects:
        fields["effects"] = list(record.effects)
    return fields


_PLAIN = _Form(lambda value: value, lambda value: value)
_CONTINUATION = _object_of(Continuation)
_REVERTED_TOPIC = _object_of(RevertedTopic)
_ORIGINALS = _Form(
    lambda items: list(map(_REVERTED_TOPIC.load, items)), lambda items: list(map(_REVERTED_TOPIC.dump, items))
)
_FORMS = {
    "emptied": _object_of(Emptying),
    "redacted": _Form(_load_redaction, _dump_redaction),
    "rollbacks": _list_of(Rollback),
    "former_names": _list_of(FormerName),
    "earlier_use": _Form(lambda fields: EarlierNameUse(*fields), list),
    "continuation": _CONTINUATION._replace(stored_name="continues"),
    "backdated": _list_of(BackdatedRange),
    "before_key": _Form(
        lambda pair: UnkeyedTopic(pair[0], _CONTINUATION.load(pair[1]) if pair[1] else None),
        lambda topic: [topic.id, topic.continuation and _CONTINUATION.dump(topic.continuation)],
    ),
    "copy_of": _ORIGINALS,
    "corrected_copy": _Form(
        lambda pair: CorrectedCopy(pair[0], _ORIGINALS.load(pair[1])),
        lambda copy: [copy.id, _ORIGINALS.dump(copy.copy_of)],
    ),
    "backdated_from_end": _list_of(BackdatedRange),
    "copied": _list_of(CopiedPartition),
}


def _load_fields(names: Iterable[str], stored_fields: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values of the named fields that are stored."""
    values = {}
    for name in names:
        form = _FORMS.get(name, _PLAIN)
        stored_value = stored_fields.get(form.stored_name or name)
        if stored_value or (stored_value is not None and form is _PLAIN):
            values[name] = form.load(stored_value)
    return values


def _dump_swap_records(state: StoredState) -> dict[str, Any]:
    """Returns the entry `swap`. It leaves out most empty fields."""
    required_names = ["written"] if state.tenure.swapped_at else []
    if state.draft.mode:
        required_names = ["replaces", "removed", "pipes"]
    if state.succession.changed_block_count is not None:  # 0 differs from None
        required_names.append("changed_block_count")
    stored_fields = {}
    for record in (state.tenure, state.succession, state.revert, state.draft):
        for name, value in zip(record._fields, record, strict=True):
            if value or name in required_names:
                form = _FORMS.get(name, _PLAIN)
                stored_fields[form.stored_name or name] = form.dump(value)
    return stored_fields
