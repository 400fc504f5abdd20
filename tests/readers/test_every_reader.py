"""Every reader returns the model's rows, or a named error, in every state of a topic and on both backends.

The ID of a case is STATE-KIND-READER. `--sample-seed` also chooses the records.
"""

import contextlib
import functools

import httpx
import pytest

import jjq
from jjq.engine.maintenance import scheduler
from jjq.recovery import backup, restore_backup
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.readers.model import DATA_LOSS, STATES, Model
from tests.readers.readers import READERS, Read, Refused
from tests.support.http import SSL_CONTEXT, WAIT_TIMEOUT_S
from tests.support.readers import close_stores
from tests.support.shared import local_shared
from tests.support.stores import assert_intact
from tests.support.tables import small_snapshots

FIXED_FEEDS = ("spark_feed", "spark_flight_feed", "adapter_feed")  # a DataFrame keeps the rows of its first use
LAST_CHANGES = ("spark_deletes", "stream_latest")  # they return each key's last change, also if it is a delete
CASES = [
    (state, kind, name)
    for state in STATES
    for kind in STATES[state].kinds
    for name, reader in sorted(READERS.items(), key=lambda each: each[1].changes_store)
    if kind in reader.kinds
]


class Checker:
    """Runs cases on one store. Consecutive cases share a topic for as long as its state is the same."""

    def __init__(self, read, seed):
        self._read, self._seed, self._built = read, seed, None

    def _build(self, state, kind):
        self._built, store = None, self._read.store
        assert_intact(store)
        for topic in store.topics():
            store.delete_topic(topic.name)
        self._read.model = model = Model(store, kind, f"{self._seed} {state} {kind}")
        model.run(STATES[state].steps)
        assert sum(each.end - each.start for each in store.topic("t").offsets()) == len(model.log)

    def adopt(self, model, state):
        """Continues with the copy that this store has of the model's topic."""
        model.store, model.topic = self._read.store, self._read.store.topic("t")
        self._read.model, self._built = model, (state, model.kind)

    def check(self, state, kind, name):
        read, reader, during = self._read, READERS[name], STATES[state].during
        if self._built != (state, kind):
            self._build(state, kind)
        self._built = None if during or reader.changes_store else (state, kind)
        model = read.model
        read.meanwhile = functools.cache(lambda: model.run(during))
        before = reader.expected(model)
        try:
            found = reader.call(read)
        except (jjq.JjqError, Refused) as error:
            print(repr(error))
            found = error.code
        # A read may show the topic before or after a concurrent change, but it must report records that it lost.
        after = reader.expected(model)
        if (reader.expected is Model.records or name.startswith(FIXED_FEEDS)) and after != before:
            after = DATA_LOSS
        if found == DATA_LOSS and STATES[state].erases_changes and reads_changes(name):
            return
        before, after = (matching(each, reader) for each in (before, after))
        if comparable(found, kind) != comparable(after, kind):
            assert comparable(found, kind) == comparable(before, kind)


def reads_changes(name):
    return READERS[name].expected in (Model.base_and_records, Model.feed) or name in LAST_CHANGES


def matching(result, reader):
    return [each.pair for each in result if reader.matches(each)] if isinstance(result, list) else result


def comparable(result, kind):
    """Only the changes of one key have a defined order."""
    if not isinstance(result, list):
        return result
    return sorted(result) if kind == "plain" else sorted(result, key=lambda each: each[0])


@contextlib.contextmanager
def checking(location, directory, config):
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        enter(pytest.MonkeyPatch.context()).setattr(scheduler, "INTERVAL_S", 3600.0)
        enter(small_snapshots())
        store = enter(jjq.open(location, maintenance=False))
        broker = Broker(ServerSettings(store=location, flight_port=0, http_port=0, kafka_port=0))
        urls = broker.start()
        stack.callback(broker.stop)
        stack.callback(close_stores)
        http = enter(httpx.Client(base_url=urls.http, timeout=WAIT_TIMEOUT_S, verify=SSL_CONTEXT))
        kafka = int(urls.kafka.rpartition(":")[2])
        yield Checker(Read(store, enter(jjq.connect(urls.flight)), http, kafka, directory), config.option.sample_seed)
        assert_intact(store)


@pytest.fixture(scope="module")
def in_directory(tmp_path_factory, pytestconfig):
    directory = tmp_path_factory.mktemp("readers")
    with jjq.open(directory / "store", maintenance=False) as store:
        store.set_cold_store((directory / "cold").as_uri())
    with checking(directory / "store", directory, pytestconfig) as checker:
        yield checker


@pytest.fixture(scope="module")
def in_shared_store(tmp_path_factory, pytestconfig, shared_database):
    directory = tmp_path_factory.mktemp("readers")
    with (
        local_shared(shared_database, directory / "data") as shared,
        checking(shared.url, directory, pytestconfig) as checker,
    ):
        yield checker


@pytest.mark.sampled(120, fast=30, each="reader")
@pytest.mark.parametrize(("state", "kind", "reader"), CASES)
def test_reader_matches_the_model_in_a_directory(in_directory, state, kind, reader):
    in_directory.check(state, kind, reader)


@pytest.mark.sampled(10)
@pytest.mark.slow
@pytest.mark.parametrize(("state", "kind", "reader"), CASES)
def test_reader_matches_the_model_in_a_shared_store(in_shared_store, state, kind, reader):
    in_shared_store.check(state, kind, reader)


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("after", ["", "write"])
@pytest.mark.parametrize(("state", "kind"), sorted({case[:2] for case in CASES if not STATES[case[0]].during}))
def test_readers_match_the_model_in_a_restored_store(tmp_path, pytestconfig, state, kind, after):
    with small_snapshots(), jjq.open(tmp_path / "store", maintenance=False) as store:
        store.set_cold_store((tmp_path / "cold").as_uri())
        model = Model(store, kind, f"{pytestconfig.option.sample_seed} {state} {kind}")
        for step in STATES[state].steps.split():
            model.run(step)
            backup(store, tmp_path / "backup")
    restore_backup(tmp_path / "backup", tmp_path / "restored")
    with checking(tmp_path / "restored", tmp_path, pytestconfig) as checker:
        checker.adopt(model, state)
        model.run(after)
        for name, reader in READERS.items():
            if kind in reader.kinds and not reader.changes_store:
                checker.check(state, kind, name)
