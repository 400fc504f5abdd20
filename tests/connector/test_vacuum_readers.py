"""A vacuum is refused for a stream that could go on now but not afterwards, and for no other."""

import contextlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.engine.maintenance import claims, vacuum_readers
from tests.support.checkpointed_queries import Query
from tests.support.job_commits import backdated

FEED = {"readChangeFeed": True}
SKIPPING = {"skipChangeCommits": True}


@pytest.fixture(autouse=True)
def _no_wait_for_readers(monkeypatch):
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 0.0)


class Stream:
    """A stream of `t`. The store knows it as the listed query `job` or, if it writes elsewhere, by its subscriber."""

    def __init__(self, store, folder, known_as, options):
        self.name = f"{known_as} 'job'"
        self._store = store
        self._checkpoint = folder / "checkpoint"
        self._is_listed = known_as == "query"
        self._options = {"startingOffsets": "earliest", **options}
        if not self._is_listed:
            self._options["subscriber"] = "job"

    def run(self):
        """Runs until the stream has caught up, and returns the rows that it has read."""
        query = Query(self._store, self._checkpoint, [self._options], writerId="job", topic="out")
        rows = []
        while query.log_offsets():
            query.run_tasks()
            rows += [*batch.to_pylist() for batch in query.rows]
            if self._is_listed:
                query.commit_rows()
            query.log_commit()
        return rows

    def status(self):
        return next(reader for reader in self._store.stats("t")["readers"] if reader["name"] == "job")


@pytest.fixture(params=["query", "subscriber"])
def start(request, store, tmp_path):
    """A function that creates `t` with three rows, and a stream that has read them."""

    def start_stream(options, **settings):
        store.create_topic("t", schema={"id": int}, sync="none", **settings)
        push(store, 1, 2, 3)
        stream = Stream(store, tmp_path, request.param, options)
        stream.run()
        return stream

    return start_stream


def push(store, *numbers):
    topic = store.topic("t")
    for number in numbers:
        placement = {} if topic.key else {"key": str(number), "partition": number % topic.partitions}
        topic.push({"id": number}, **placement)


def refusing_readers(store):
    """Vacuums `t`, and returns the readers that prevent that."""
    try:
        store.vacuum("t", 0)
    except jjq.TopicInUse as error:
        return error.details["users"]
    return []


def ids(rows):
    return [row["id"] for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "key"), [(FEED, None), (FEED, "id"), ({}, "id")])
def test_stream_that_has_yet_to_read_a_delete_is_named(store, start, options, key):
    stream = start(options, key=key)
    store.delete_rows("t", "id = 2")
    description = store.topic("t").describe()

    assert refusing_readers(store) == [stream.name]

    assert store.topic("t").describe()["partitions"] == description["partitions"]
    assert stream.status()["lag"] == 1
    assert ids(stream.run()) == [2]
    assert stream.status()["lag"] == 0
    assert refusing_readers(store) == []
    push(store, 4)
    assert ids(stream.run()) == [4]


@pytest.mark.slow
def test_feed_is_named_until_it_has_crossed_the_last_replacement(store, start):
    stream = start(FEED | {"maxOffsetsPerTrigger": 1})
    store.overwrite_topic("t", [{"id": 7}])
    store.overwrite_topic("t", [{"id": 8}])
    assert refusing_readers(store) == [stream.name]
    assert ids(stream.run()) == [1, 2, 3, 7, 7, 8]
    assert refusing_readers(store) == []


@pytest.mark.slow
@pytest.mark.parametrize(("options", "key"), [(FEED, None), ({}, "id")])
def test_forced_vacuum_strands_a_stream_once(store, start, options, key):
    stream = start(options, key=key)
    store.delete_rows("t", "id = 2")

    assert store.vacuum("t", 0, force=True).stranded == [stream.name]

    assert [problem["code"] for problem in stream.status()["problems"]] == ["lost" if key else "outdated"]
    with pytest.raises(jjq.DataLoss):
        stream.run()
    store.delete_rows("t", "id = 3")
    assert refusing_readers(store) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("appended", "correct", "is_refused"),
    [
        ([], lambda store: store.delete_rows("t", "id = 2"), False),
        ([], lambda store: store.overwrite_topic("t", [{"id": 9}]), False),
        ([4], lambda store: store.delete_rows("t", "id = 2"), True),
        ([4], lambda store: store.overwrite_topic("t", [{"id": 9}]), True),
    ],
)
def test_skipping_stream_is_named_only_for_unread_appends(store, start, appended, correct, is_refused):
    stream = start(SKIPPING)
    push(store, *appended)
    correct(store)
    push(store, 5)
    assert refusing_readers(store) == ([stream.name] if is_refused else [])
    assert ids(stream.run()) == [*appended, 5]
    assert refusing_readers(store) == []


@pytest.mark.slow
@pytest.mark.parametrize("start", ["query"], indirect=True)
@pytest.mark.parametrize("cause", ["stopped", "retired"])
def test_job_that_will_not_go_on_is_not_named(store, start, cause):
    start(FEED if cause == "retired" else {})
    store.delete_rows("t", "id = 2")
    if cause == "retired":
        store.retire_job("job")
    assert refusing_readers(store) == []


@pytest.mark.slow
def test_stream_of_other_partitions_is_not_named(store, start):
    stream = start({"assign": '{"t": [0]}'}, cleanup_policy="compact", partitions=2)
    store.topic("t").push_many([{"id": 5}, {"id": 6}], keys=["k", "k"], partition=1)
    assert refusing_readers(store) == []
    assert store.topic("t").offsets()[1].start == 4
    assert stream.run() == []


@pytest.mark.slow
@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.sampled(4, each="key")
def test_vacuum_waits_for_a_busy_stream_without_its_claim(store, start, monkeypatch, key, force):
    stream = start(FEED, key=key)
    store.delete_rows("t", "id = 2")
    is_waiting = threading.Event()
    may_check = threading.Event()
    wait = vacuum_readers.ReaderWait.run

    def pause_and_wait(*arguments):
        is_waiting.set()
        assert may_check.wait(30)
        wait(*arguments)

    monkeypatch.setattr(vacuum_readers.ReaderWait, "run", pause_and_wait)
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 30.0)
    with ThreadPoolExecutor(1) as pool:
        report = pool.submit(store.vacuum, "t", 0, force=force)
        assert is_waiting.wait(30)
        with claims.claim_topic(store.context, store.topic("t").row, 0) as is_claimed:
            assert is_claimed
        assert ids(stream.run()) == [2]
        push(store, 4)  # so the stream lags again
        store.delete_rows("t", "id = 3")
        may_check.set()
        assert report.result().stranded == []

    assert 2 not in ids(store.topic("t").read().read_all().to_pylist())
    assert sorted(ids(stream.run())) == [3, 4]


@pytest.mark.slow
@pytest.mark.embedded
def test_vacuum_waits_for_a_subscriber_that_moves(store, monkeypatch):
    store.create_topic("t", schema={"id": int}, key="id", sync="none")
    push(store, 1, 1, 1)
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 30.0)
    monkeypatch.setattr(vacuum_readers, "FIRST_MOVE_S", 1e-9)
    with store.create_subscriber("t", "report") as subscriber:
        offsets = iter([1, 2, 3])
        check_readers = vacuum_readers.check_readers

        def move_and_check(*arguments):
            monkeypatch.setattr(vacuum_readers, "FIRST_MOVE_S", 1e-9)  # so only its moves prolong the wait
            subscriber.seek({0: next(offsets)})
            return check_readers(*arguments)

        assert refusing_readers(store) == ["subscriber 'report'"]
        monkeypatch.setattr(vacuum_readers, "FIRST_MOVE_S", 30.0)
        monkeypatch.setattr(vacuum_readers, "check_readers", move_and_check)
        assert refusing_readers(store) == []


@pytest.mark.embedded
def test_vacuum_waits_for_a_worker_that_has_jobs_in_flight(store, monkeypatch):
    store.create_topic("t", schema={"id": int}, key="id", sync="none")
    push(store, 1, 1)
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 30.0)
    monkeypatch.setattr(vacuum_readers, "FIRST_MOVE_S", 0.0)
    with store.channel("t", "work", create=True, start="earliest") as channel:
        deliveries = channel.receive(2)
        check_readers = vacuum_readers.check_readers

        def finish_and_check(*arguments):
            while deliveries:
                deliveries.pop().ack()
            return check_readers(*arguments)

        monkeypatch.setattr(vacuum_readers, "check_readers", finish_and_check)
        assert refusing_readers(store) == []


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("start", ["query"], indirect=True)
def test_job_that_is_behind_is_not_awaited(store, start, monkeypatch):
    with backdated():
        stream = start(FEED)
        store.delete_rows("t", "id = 2")
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 30.0)
    monkeypatch.delattr(vacuum_readers.ReaderWait, "run")
    assert refusing_readers(store) == [stream.name]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.sampled(4)
@pytest.mark.parametrize(("options", "key"), [(FEED, None), (SKIPPING, None), (FEED, "id"), ({}, "id")])
@pytest.mark.parametrize("seed", range(12))
def test_accepted_vacuum_never_stops_a_stream(store, start, options, key, seed):
    stream = start(options, key=key, partitions=2, history="1 day")
    generator = random.Random(seed)
    for number in range(10, 70, 3):
        some_rows = f"id IN {tuple(generator.sample(range(number), number // 4))}"
        match generator.choice(["push", "push", "delete", "delete", "load", "replace", "run", "vacuum", "vacuum"]):
            case "push":
                push(store, number, number + 1, number + 2)
            case "delete":
                store.delete_rows("t", some_rows)
            case "load":
                store.overwrite_topic("t", [{"id": number}], f"id = {number} OR {some_rows}")
            case "replace":
                store.overwrite_topic("t", [{"id": number}])
            case "run":
                stream.run()
            case "vacuum":
                with contextlib.suppress(jjq.TopicInUse):
                    store.vacuum("t", 0)
    stream.run()
    assert refusing_readers(store) == []
