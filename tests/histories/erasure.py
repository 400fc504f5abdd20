"""The rule of erasure: after any history, a delete and `vacuum(name, 0)` leave only the values of the current rows.

Each row's note and large object have its unique number, so the check needs no model of the history. It searches the
store, its catalog and its bucket for all such values.
"""

import re
from pathlib import Path

import jjq
from tests.histories.clients import TOPIC, Site
from tests.histories.history import History, Kind
from tests.histories.rows import KEYED, columns_of, table_of
from tests.histories.writer import Writer
from tests.support.remains import find_remains

_VALUE = rb"(?:note|object) \d+;"
_ERASED_DAYS = 0, 2, 4, 9
_STAGING_KINDS = Kind.PUSH, Kind.COMMIT, Kind.EDIT


def check_erasure(site: Site, history: History) -> None:
    """Call it once all clients have ended."""
    with jjq.open(site.location, maintenance=False) as store:
        _delete_consumers(store)
        current_rows = []
        for topic in store.topics():
            if topic.name == TOPIC or re.fullmatch(r"(old|new)-\d+", topic.name):
                _delete_some_days(site, store, topic.name)
                current_rows += map(columns_of, table_of(store.topic(topic.name)))
            else:  # a pipe's copy
                topic.empty()
            store.vacuum(topic.name, 0)
        locations = find_remains(store, _directories(site), _VALUE)
        notes = {row["note"].encode() for row in current_rows if row["note"]}
        assert notes <= locations.keys(), "the search cannot read some files"
        allowed_values = notes | {b"object %d;" % row["n"] for row in current_rows} | _uncommitted_values(site, history)
        unknown_objects = _unknown_objects(store, history)
        remains = {value: sorted(locations[value] - unknown_objects) for value in locations.keys() - allowed_values}
        remains = {value: paths for value, paths in remains.items() if paths}
        assert not remains, f"erased values remain: {remains}\n{history}"
        assert store.verify().problems == []


def _delete_consumers(store: jjq.Store) -> None:
    """They would block the delete or the vacuum."""
    for pipe in store.pipes():
        store.delete_pipe(pipe.name)
    for subscriber in store.subscribers():
        store.delete_subscriber(subscriber.name)
    for channel in store.channels():
        store.delete_channel(channel.topic.name, channel.name)
    for group in store.groups():
        store.delete_group(group.name)


def _delete_some_days(site: Site, store: jjq.Store, name: str) -> None:
    writer = Writer(100, "erasure")
    with writer.connected(site, store):
        writer.push_many(store.topic(name), writer.new_rows(1, _ERASED_DAYS[0]))
        assert store.delete_rows(name, " OR ".join(map(writer.where, _ERASED_DAYS)))


def _directories(site: Site) -> list[Path]:
    return [Path(site.location), site.folder / "cold"] if site.is_directory else [site.folder / "data"]


def _uncommitted_values(site: Site, history: History) -> set[bytes]:
    """Returns what killed writes have staged for a topic that still exists. A vacuum cannot tell them from running ones.

    Without a key, the delete has replaced the topic, and only a large object goes on to the successor.
    """
    killed_writes = (write for write in history.writes if write.error and write.kind in _STAGING_KINDS)
    forms = [b"object %d;", b"note %d;"] if site.shape == KEYED else [b"object %d;"]
    return {form % row.n for write in killed_writes for row in write.added | write.discarded for form in forms}


def _unknown_objects(store: jjq.Store, history: History) -> set[str]:
    """A restored backup does not know the later objects. `verify` lists them, and jjq never deletes them."""
    if store.context.cold.is_set() and any(write.kind is Kind.ROLL_BACK for write in history.writes):
        return {location.removeprefix("file://") for location in store.context.cold.list_unknown_objects()}
    return set()
