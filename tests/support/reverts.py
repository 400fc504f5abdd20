"""States of a topic that a revert must bring back, and the answers by which two states are compared."""

from datetime import UTC, datetime, timedelta

import pyarrow as pa

import jjq
from tests.support.cold import maintain
from tests.support.stores import roll
from tests.support.tables import pass_history

_METADATA = ["_partition", "_offset", "_timestamp", "_key", "_headers"]


def outcome(call, *arguments, **options):
    """Returns the call's result, or the code of its error."""
    try:
        return call(*arguments, **options)
    except jjq.JjqError as error:
        return error.code


def replace_all_rows(store):
    """Replaces the topic `t` with one that has a single record in its only partition, and other columns and settings."""
    draft = store.draft_topic("t", schema={"other": str}, mode="replace")
    draft.push({"other": "mistake"})
    return store.swap_topic(draft)


class History:
    """Writes the topic `t`, and saves a time, a version and a read point after each write."""

    def __init__(self, store, **settings):
        self.store = store
        self.moments = []
        self._count = 0
        store.create_topic("t", schema={"id": int, "n": int}, partitions=2, sync="none", **settings)

    @property
    def topic(self):
        return self.store.topic("t")

    def write(self, *ids, sealed=True):
        """Commits rows as sealed segments, or pushes them."""
        topic = self.topic
        rows = pa.table({"id": ids, "n": range(self._count, self._count + len(ids))})
        self._count += len(ids)
        options = {"headers": [[("id", b"%d" % number)] for number in ids]}
        if not topic.key:
            options["keys"] = [b"%d" % number for number in ids]
        if topic.config.timestamps == "producer":
            options["timestamps"] = [datetime.now(UTC)] * len(ids)
        topic.push_many(rows.to_pylist(), atomic=sealed, **options)
        self.save_moment()

    def save_moment(self):
        topic = self.topic
        version = topic.versions(1)[0].version
        self.moments.append((datetime.now(UTC), version, jjq.ReadPoint.of(topic)))

    def answers(self):
        """Returns what readers see now and of each saved moment, with offsets that count back from the end."""
        topic = self.topic
        end_offsets = [bounds.end for bounds in topic.offsets()]
        by_key = bool(topic.key) or topic.config.cleanup_policy == "compact"

        def rows(read, **options):
            records = read(**options).read_all().to_pylist()
            for record in records:
                if "_offset" in record:
                    record["_offset"] -= end_offsets[record["_partition"]]
            return sorted(records, key=repr)

        answers = {
            "definition": (topic.config, topic.schema, topic.schema_version, topic.partitions),
            "starts": [bounds.start - bounds.end for bounds in topic.offsets()],
            "log": outcome(rows, topic.read, metadata=_METADATA),
            "table": outcome(rows, topic.read, metadata=_METADATA, latest_by_key=True),
            "remaining rows": outcome(rows, topic.read, latest_by_key=True, on_data_loss="skip"),
            "lookup": outcome(topic.get, 1) if topic.key else None,
            "feed": outcome(rows, topic.change_feed, metadata=["_commit_version"]),
        }
        if base_snapshots := self.store.context.catalog.snapshots.base_snapshots(topic.id):
            # A base's row has its own version only until maintenance drops that, so only the log's versions are compared.
            answers["feed"] = outcome(rows, topic.change_feed)
            start_offsets = {snapshot.partition: snapshot.end for snapshot in base_snapshots}
            answers["feed of the log"] = outcome(
                rows, topic.change_feed, start=start_offsets, metadata=["_commit_version"]
            )
        for number, (moment, version, point) in enumerate(self.moments):
            answers["until", number] = outcome(rows, topic.read, end=moment, latest_by_key=by_key)
            answers["since", number] = outcome(rows, topic.read, start=moment)
            answers["version", number] = outcome(rows, topic.read, version=version, latest_by_key=by_key)
            answers["feed until point", number] = outcome(rows, topic.change_feed, end=point)
        return answers


def _three_writes(store, **settings):
    history = History(store, **settings)
    history.write(0, 1, 2, 3, 4, 5)
    history.write(1, 2, 6, 7)
    history.write(2, 3, 8, 9)
    return history


def _with_base(store, **settings):
    history = _three_writes(store, history="1 day", **settings)
    if history.topic.key:
        history.topic.delete({"id": 4, "n": 100} if history.topic.config.sequence_by else 4)
    for partition in range(2):
        roll(store, "t", partition)
    pass_history(store)
    assert store.context.catalog.snapshots.base_snapshots()
    history.save_moment()
    history.write(0, 5, 10, 11)
    maintain(store)
    return history


def _unsealed(store):
    history = _three_writes(store)
    history.write(10, 11, 12, sealed=False)
    return history


def _altered(store):
    history = _three_writes(store, retention="30 days", properties={"owner": "ann"})
    store.alter_topic("t", add_columns={"added": str}, partitions=3)
    history.write(10, 11, 12, 13)
    return history


def _trimmed(store):
    history = _three_writes(store)
    history.topic.trim({0: 1, 1: 1})
    history.save_moment()
    history.write(10, 11)
    return history


def _with_missing_keys(store):
    history = _trimmed(store)
    store.alter_topic("t", cleanup_policy="compact")
    return history


def _emptied(store):
    history = _three_writes(store, key="id")
    history.topic.empty()
    history.save_moment()
    history.write(1, 2, 3)
    return history


def _redacted(store):
    history = _three_writes(store)
    store.redact("t", "id = 2", columns=["_key"])
    store.alter_topic("t", cleanup_policy="compact")
    history.save_moment()
    return history


def _corrected(store):
    history = _three_writes(store)
    store.delete_rows("t", "id = 6")
    store.erase_replaced("t")
    history.save_moment()
    history.write(10, 11)
    return history


def _backdated(store):
    history = _three_writes(store)
    earlier_time = history.moments[0][0] - timedelta(microseconds=1)
    store.overwrite_topic("t", [{"id": 6, "n": -1, "_timestamp": earlier_time, "_key": b"6"}], "id = 6")
    store.erase_replaced("t")
    assert history.topic.row.succession.backdated
    return history


def _with_new_lineage(store):
    """The end offsets stay, as after a failover that lost no record."""
    history = _three_writes(store, key="id")
    topic = history.topic

    def begin_lineage(tx):
        tx.run("add_topic_lineage", topic_id=topic.id, number=1)
        tx.run("set_topic_lineage", topic_id=topic.id, number=1)

    with store.context.storage.topics.lock(topic.id) as lock:
        lock.close_active("altered")
        lock.save(topic.row, also=begin_lineage)
    history.write(1, 10)
    return history


STATES = {
    "plain": _three_writes,
    "unsealed": _unsealed,
    "altered": _altered,
    "trimmed": _trimmed,
    "corrected": _corrected,
    "backdated": _backdated,
    "producer times": lambda store: _three_writes(store, key="id", timestamps="producer"),
    "missing keys": _with_missing_keys,
    "emptied": _emptied,
    "redacted": _redacted,
    "new lineage": _with_new_lineage,
    "base": lambda store: _with_base(store, key="id"),
    "sequenced base": lambda store: _with_base(store, key="id", sequence_by="n"),
    "compacted base": lambda store: _with_base(store, cleanup_policy="compact"),
}
