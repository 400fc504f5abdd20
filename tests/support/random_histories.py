"""Runs a random history on a topic, and collects what readers see of it."""

import random
import time
from datetime import UTC, datetime, timedelta

import jjq
from tests.support import readers
from tests.support.reverts import outcome

KINDS = {
    "plain": {},
    "retention": {"retention": "5h"},
    "keyed": {"key": "id"},
    "history": {"key": "id", "history": "1h"},
    "sequence": {"key": "id", "sequence_by": "n"},
    "compacted": {"cleanup_policy": "compact", "history": "1h"},
    "producer": {"key": "id", "timestamps": "producer"},
}
_ORDINARY = (
    *("push", "push", "commit", "commit", "delete", "load", "write_back", "wait_hours", "wait_a_day", "erase"),
    *("restore_version", "restore_time", "restore_point", "add_column", "empty", "backfill"),
)
_HOUR_NS = 3600 * 10**9


def now():
    return datetime.fromtimestamp(0, UTC) + timedelta(microseconds=time.time_ns() // 1000)


def random_history(draw):
    """Returns the names of operations, which may include an earlier replacement and its revert."""
    history = ["push", *draw.choices(_ORDINARY, k=3)]
    history += draw.choice([[], ["swap"], ["swap", "revert"], ["swap", "restore_version"]])
    return history + draw.choices(_ORDINARY, k=draw.randrange(3))


class RandomTable:
    """The topic `t` of a store. Its rows depend only on the seed."""

    def __init__(self, store, kind, seed, monkeypatch):
        self._store = store
        self._monkeypatch = monkeypatch
        self._draw = random.Random(seed)
        self._settings = KINDS[kind]
        self._by_key = kind not in ("plain", "retention")
        self._count = 0
        self._times = []
        self._versions = []
        self._points = []
        partitions = self._draw.choice([1, 2])
        schema = {"id": int, "n": int}
        store.create_topic("t", schema=schema, partitions=partitions, segment_rows=4, sync="none", **self._settings)

    @property
    def topic(self):
        return self._store.topic("t")

    def run(self, history):
        for operation in history:
            outcome(getattr(self, f"_{operation}"))
            self._versions.append(self.topic.versions(1)[0].version)
            self._points.append(jjq.ReadPoint.of(self.topic))
            self._times.append(now())

    def replace_and_revert(self):
        self._swap()
        self._revert()
        self._erase()

    def answers(self):
        """Returns the outcomes of all reads, by name."""
        seen = self._present()
        for step in range(len(self._times)):
            seen |= {(name, step): result for name, result in self._past(step).items()}
        return seen

    def _write(self, topic, **options):
        ids = self._draw.sample(range(6), 3)
        self._count += 3
        if not topic.key:
            options["keys"] = list(map(str, ids))
        if topic.config.timestamps == "producer":
            options["timestamps"] = [now()] * 3
        topic.push_many([{"id": key, "n": n} for n, key in enumerate(ids, self._count)], **options)

    def _push(self):
        self._write(self.topic)

    def _commit(self):
        self._write(self.topic, atomic=True)

    def _delete(self):
        return self._store.delete_rows("t", f"id <= {self._draw.randrange(4)}")

    def _load(self):
        self._count += 3
        row = dict.fromkeys(name for name in self.topic.schema.names if name != "_deleted")
        row |= {"id": self._draw.randrange(6), "n": self._count}
        self._store.overwrite_topic("t", [row], f"id = {row['id']}", key=None if self.topic.key else "id")

    def _write_back(self):
        where = f"id <= {self._draw.randrange(6)}"
        metadata = [] if self.topic.key else ["_timestamp", "_partition", "_key"]
        rows = self.topic.read(where=where, metadata=metadata, latest_by_key=self._by_key).read_all()
        self._store.overwrite_topic("t", rows, where)

    def _backfill(self):
        """Adds a row at an earlier time."""
        if self.topic.key:
            return
        self._count += 3
        row = dict.fromkeys(self.topic.schema.names)
        row |= {"id": 100 + self._count, "n": self._count, "_timestamp": self._draw.choice(self._times)}
        self._store.overwrite_topic("t", [row], f"id = {row['id']}", key="id")

    def _wait_hours(self, hours=1):
        for _ in range(3):
            self._monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + hours * _HOUR_NS)
            assert not self._store.maintain().errors

    def _wait_a_day(self):
        self._wait_hours(9)

    def _swap(self):
        draft = self._store.draft_topic("t", mode="overwrite")
        self._write(draft)
        self._store.swap_topic(draft)

    def _revert(self):
        self._store.revert_topic("t", force=True)

    def _erase(self):
        self._store.erase_replaced("t")

    def _restore_version(self):
        self._store.restore_topic("t", version=self._draw.choice(self._versions))

    def _restore_time(self):
        self._store.restore_topic("t", self._draw.choice(self._times))

    def _restore_point(self):
        self._store.restore_topic("t", self._draw.choice(self._points))

    def _add_column(self):
        self._store.alter_topic("t", add_columns={f"c{len(self._times)}": int})

    def _empty(self):
        self.topic.empty()

    def _present(self):
        return {
            "table": outcome(self._table),
            "filter": outcome(self._table, where="n > 4"),
            "feed": outcome(self._feed),
            "batch": outcome(self._batch),
            "stream": outcome(self._stream),
            "problems": self._store.verify().problems,
            "commits": outcome(self._feed, metadata=["_commit_version"]),
            "records": self.topic.describe()["records"],
        }

    def _past(self, step):
        then = self._times[step]
        version = self._versions[step]
        point = self._points[step]
        return {
            "table until": outcome(self._table, end=then),
            "table since": outcome(self._table, start=then),
            "table at version": outcome(self._table, version=version),
            "batch until": outcome(self._batch, endingTimestamp=then.isoformat()),
            "feed until": outcome(self._feed, end=then),
            "feed until point": outcome(self._feed, end=point),
        }

    def _table(self, **options):
        return _values(self.topic.read(latest_by_key=self._by_key, **options).read_all().to_pylist())

    def _feed(self, **options):
        return _values(self.topic.change_feed(**options).read_all().to_pylist())

    def _batch(self, **options):
        reader = readers.batch(self._store, latestByKey=self._by_key, **options)
        return _values(readers.rows(reader, reader.partitions()))

    def _stream(self):
        reader = readers.stream(self._store, startingOffsets="earliest", latestByKey=False)
        try:
            _, rows = readers.advance(reader, reader.initialOffset())
        finally:
            reader.stop()
        return _values(rows)


def _values(rows):
    names = ("id", "n", "_deleted", "_change_type", "_commit_version")
    return sorted(" ".join(str(row[name]) for name in names if name in row) for row in rows)
