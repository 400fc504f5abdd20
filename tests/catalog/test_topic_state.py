"""Each operation gives each entry of a topic's state its declared fate, and the state keeps its stored form."""

import json
import pickle

import pytest

from jjq.config import TopicConfig
from jjq.history.continuation import Continuation, CopiedPartition
from jjq.history.reverted_topics import RevertedTopic
from jjq.history.stored_config import StoredConfig
from jjq.history.swap_record import (
    BackdatedRange,
    CorrectedCopy,
    DraftRecord,
    RevertRecord,
    Succession,
    Tenure,
    UnkeyedTopic,
)
from jjq.history.topic_state import (
    DROP,
    FATES,
    KEEP,
    OTHER_SETTING_FATES,
    RESTORE,
    SETTING_FATES,
    EarlierNameUse,
    Emptying,
    ErasedTimes,
    FormerName,
    Operation,
    RedactionRecord,
    Rollback,
    StoredState,
)

ORIGINAL = RevertedTopic("a" * 32, [0], [0], 0, 0, [5], [0], [])
STORED_ORIGINAL = {"id": "a" * 32, "starts": [0], "lineages": [0], "removed": 0, "emptied_at": 0, "shifts": [5]}
STORED_ORIGINAL |= {"copy_lineages": [0], "lineage_starts": []}
# The entries that a test can give a table without changing its records.
MARKED = {
    "revert": RevertRecord(base_until=1),
    "emptied": Emptying(1, [0]),
    "had_history": True,
    "original_starts": [0],
    "closed_early": [[0, 1]],
    "retention_weights": [[0, 0, 1, None, 0]],
    "kafka_routed": True,
    "redacted": RedactionRecord(at=1, times=[]),
    "predecessor_redacted_at": 2,
    "rollbacks": [Rollback(1, 2)],
    "former_names": [FormerName(1, 1, "former")],
    "took_name_at": 1,
    "earlier_use": EarlierNameUse("t", 1, 0),
    "from_publish": True,
}
SETTINGS = {"comment": "marked", "retention_us": 10**15, "replaced_history_us": 10**15}


def replace_with(store, mode):
    definition = {"schema": {"n": int}} if mode == "replace" else {}
    draft = store.draft_topic("t", mode=mode, **definition)
    draft.push({"n": 9})
    return store.swap_topic(draft)


def empty(store):
    store.topic("t").empty()
    return store.topic("t")


def correct(store):
    store.delete_rows("t", "n = 1")
    return store.topic("t")


OPERATIONS = {
    Operation.CORRECTION: correct,
    Operation.OVERWRITE: lambda store: replace_with(store, "overwrite"),
    Operation.REPLACEMENT: lambda store: replace_with(store, "replace"),
    Operation.REVERT: lambda store: store.revert_topic("t"),
    Operation.RENAME: lambda store: store.rename_topic("t", "u"),
    Operation.EMPTY: empty,
}


def mark(store, names):
    context = store.context
    topic_id = store.topic("t").id
    with context.storage.topics.lock(topic_id) as lock:
        lock.close_active("altered")
        row = context.topic_row(topic_id)
        lock.save(row.with_state(row.state._replace(**{name: MARKED[name] for name in names})))


def test_every_entry_declares_its_fate_in_every_operation():
    assert list(FATES) == list(StoredState._fields)
    assert {len(fates) for fates in (*FATES.values(), *SETTING_FATES.values(), OTHER_SETTING_FATES)} == {len(Operation)}
    assert SETTING_FATES.keys() <= TopicConfig().to_dict().keys()
    assert FATES.keys() - MARKED.keys() == {"tenure", "succession", "draft", "moving"}


@pytest.mark.parametrize("operation", Operation, ids=lambda operation: operation.name.lower())
def test_operation_gives_each_entry_its_declared_fate(store, operation):
    topic = store.create_topic("t", schema={"n": int}, **TopicConfig(sync="none", **SETTINGS).to_settings())
    topic.push_many([{"n": 1}, {"n": 2}])
    fates = {name: FATES[name][operation] for name in MARKED}
    if operation is Operation.REVERT:  # each value can come from only one of the two topics
        mark(store, [name for name in MARKED if fates[name] is not KEEP])
        replace_with(store, "replace")
        mark(store, [name for name in MARKED if fates[name] in (KEEP, DROP)])
    else:
        mark(store, MARKED)

    row = OPERATIONS[operation](store).row

    expected = {name: MARKED[name] for name in MARKED if fates[name] in (KEEP, RESTORE)}
    expected |= {name: getattr(StoredState(), name) for name in MARKED if fates[name] is DROP}
    assert {name: getattr(row.state, name) for name in expected} == expected
    assert (row.draft, row.state.moving) == (DraftRecord(), False)
    for name, value in SETTINGS.items():
        fate = SETTING_FATES.get(name, OTHER_SETTING_FATES)[operation]
        assert getattr(row.settings, name) == (None if fate is DROP else value), name


def test_state_has_the_stored_form_of_earlier_releases():
    continuation = Continuation.starting_at([3])
    stored_continuation = json.loads(json.dumps(continuation._asdict()))
    state = StoredState(**MARKED)._replace(
        tenure=Tenure(at=5, origin="b" * 32),
        succession=Succession(
            continuation, [1, 2], (), [BackdatedRange(0, 1, 2)], UnkeyedTopic("c" * 32, continuation), 0
        ),
        revert=RevertRecord([ORIGINAL], 0, CorrectedCopy("d" * 32, [ORIGINAL])),
        draft=DraftRecord("correct", copied=[CopiedPartition(4, 3)]),
        redacted=RedactionRecord(1, False, [ErasedTimes(None, ["at"], [[0, 1, 2]])], {0: 7}, [{"kind": "keys"}]),
    )
    text = StoredConfig({}).with_state(state).to_json()
    assert json.loads(text) == {
        "swap": {
            "at": 5,
            "origin": "b" * 32,
            "continues": stored_continuation,
            "pushed_before": [1, 2],
            "backdated": [[0, 1, 2]],
            "before_key": ["c" * 32, stored_continuation],
            "changed_block_count": 0,
            "copy_of": [STORED_ORIGINAL],
            "corrected_copy": ["d" * 32, [STORED_ORIGINAL]],
            "mode": "correct",
            "replaces": None,
            "removed": None,
            "pipes": [],
            "copied": [[4, 3, 0, 0, 0, -1]],
        },
        "emptied": {"at": 1, "offsets": [0], "removed_before": 0},
        "had_history": True,
        "original_starts": [0],
        "closed_early": [[0, 1]],
        "retention_weights": [[0, 0, 1, None, 0]],
        "kafka_routed": True,
        "redacted": {
            "at": 1,
            "finished": False,
            "times": [[None, ["at"], [[0, 1, 2]]]],
            "keys_end": {"0": 7},
            "effects": [{"kind": "keys"}],
        },
        "predecessor_redacted_at": 2,
        "rollbacks": [[1, 2]],
        "former_names": [[1, 1, "former", 0, 0]],
        "took_name_at": 1,
        "earlier_use": ["t", 1, 0],
        "from_publish": True,
    }
    assert StoredConfig({}).with_state(StoredConfig.parse(text).state).to_json() == text


def test_change_leaves_the_other_entries_as_they_were_read():
    entries = {"sync": "none", "later": 1, "swap": {"at": 5, "history_from": 0, "later": 2}}
    stored = StoredConfig.parse(json.dumps(entries))
    changed = stored.with_state(stored.state._replace(kafka_routed=True))
    assert changed.entries == entries | {"kafka_routed": True}
    assert changed.with_settings(TopicConfig()).entries == changed.entries | TopicConfig().to_dict()
    assert pickle.loads(pickle.dumps(changed)) == changed
