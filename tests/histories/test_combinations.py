"""Combinations and overlaps of operations that random histories reach only rarely."""

import pytest

import jjq
from jjq.catalog.base import Catalog
from jjq.directory.backup import contents
from jjq.engine.redaction.run import Redaction
from jjq.engine.swaps.continuation import Handover
from tests.histories.clients import TOPIC
from tests.histories.history import Kind
from tests.histories.overlaps import before_next, two_writers
from tests.histories.readers import READERS
from tests.histories.rows import KEYED, RAW, TYPED
from tests.histories.rules import check
from tests.histories.running import run_script

pytestmark = pytest.mark.slow
DAYS = "0 push_atomically 1 push_many 0"
CONSUMERS = [name for name, reader in READERS.items() if reader.is_consumer]


@pytest.mark.parametrize(
    ("reader", "steps"),
    [
        ("SparkSkippingStream", "bookmark delete_day add_column read restore push read"),
        ("SparkCopy", "read add_column push read push add_column push read"),
        ("KafkaWithEpochs", "read rename_and_back read"),
        ("KafkaWithEpochs", f"back_up roll_back {'swap ' * 6} read recreate {'push_atomically ' * 8} read"),
        ("DeltaExport", f"back_up recreate {DAYS} read roll_back read"),
    ],
)
def test_a_listed_combination_keeps_the_rules(sites, reader, steps):
    site = sites("directory", shape=TYPED, partitions=2)
    check(run_script(site, [READERS[reader](0, False)], f"{DAYS} {steps}"))


@pytest.mark.core
def test_a_cursor_outlasts_corrections_and_renames(sites):
    site = sites("directory", shape=TYPED, partitions=2)
    reader = READERS["HttpCursor"](0, False)
    steps = f"{DAYS} read {DAYS} delete_day rename_and_back {DAYS} delete_day rename_and_back {DAYS} delete_day read"
    check(run_script(site, [reader], steps))
    assert reader.calls[-1].error is None


@pytest.mark.core
def test_a_backup_has_no_push_without_the_earlier_ones(sites, monkeypatch):
    measure = contents._size

    def measure_and_push(index):
        monkeypatch.setattr(contents, "_size", measure)
        size = measure(index)
        push_to_each_partition()
        return size

    def push_to_each_partition():
        for partition, row in enumerate(other.new_rows(2)):
            with other.appending(Kind.PUSH, other.adding([row])):
                other.push_many(other.handle, [row], partition=partition)

    with two_writers(sites("directory", shape=TYPED, partitions=2)) as (owner, other):
        push_to_each_partition()  # starts the active files, for which a push would wait for the backup
        monkeypatch.setattr(contents, "_size", measure_and_push)
        owner.run_now("back_up")


def test_a_correction_during_a_redaction_keeps_the_rules(sites, monkeypatch):
    with two_writers(sites("directory", shape=RAW, partitions=2)) as (owner, other):
        before_next(monkeypatch, Redaction, "save_state", lambda: other.run_now("delete_day"))
        owner.run_now("redact")


def test_a_new_subscriber_does_not_follow_a_rename(sites, monkeypatch):
    with sites("directory", shape=RAW, partitions=1).open() as store:
        store.create_topic(TOPIC)
        before_next(monkeypatch, Catalog, "add_subscriber", lambda: store.rename_topic(TOPIC, "away"))
        with pytest.raises(jjq.TopicDeleted):
            store.create_subscriber(TOPIC, "s").close()
        assert store.subscribers() == []


def after_next_fetch(reader, action):
    def fetch():
        del reader.fetch
        yield from reader.fetch()
        action()

    reader.fetch = fetch


def test_a_commit_after_a_recreation_keeps_the_rules(sites):
    reader = READERS["KafkaGroup"](0, False)
    with two_writers(sites("directory", shape=TYPED, partitions=1), reader) as (owner, _):
        after_next_fetch(reader, lambda: owner.run_now("recreate"))
        reader.step()
        owner.run_now("push_atomically " * 3)
        reader.close_handle()
        reader.step()


@pytest.mark.parametrize("step", ["__init__", "prepare"])
@pytest.mark.parametrize("racer", ["erase_replaced", "add_partition", "redact", "empty", "load_day load_day"])
@pytest.mark.sampled(2)
def test_an_operation_during_a_load_keeps_the_rules(sites, monkeypatch, racer, step):
    reader = READERS["Table"](0)
    with two_writers(sites("directory", shape=TYPED, partitions=2), reader) as (owner, other):
        before_next(monkeypatch, Handover, step, lambda: owner.run_now(racer))
        other.run_now("load_day")
        reader.step()


@pytest.mark.parametrize("shape", [TYPED, KEYED])
@pytest.mark.parametrize(
    "steps",
    [
        "bookmark read load_day rename_and_back push read restore",
        "bookmark swap add_column push read restore",
        f"back_up recreate {DAYS} read roll_back",
        f"back_up swap {DAYS} read roll_back",
        f"back_up rename_into_place {DAYS} read roll_back",
        "read revert rename_and_back repair",
    ],
)
@pytest.mark.sampled(2)
def test_readers_keep_the_rules_through_several_changes(sites, shape, steps):
    site = sites("directory", shape=shape, partitions=2)
    kinds = [kind for name, kind in READERS.items() if shape in kind.shapes and name not in CONSUMERS]
    readers = [kind(0, False) for kind in kinds]
    check(run_script(site, readers, f"{DAYS} {steps} {DAYS} {DAYS} read read read"))


@pytest.mark.parametrize("reader", CONSUMERS)
@pytest.mark.parametrize(
    "steps",
    [
        "delete_day repair",
        "back_up load_day read roll_back",
        f"back_up recreate {DAYS} read read read roll_back",
        "delete_day add_partition migrate",
    ],
)
@pytest.mark.sampled(2)
def test_consumers_keep_the_rules_through_a_recovery(sites, reader, steps):
    site = sites("directory", shape=RAW, partitions=2)
    check(run_script(site, [READERS[reader](0, False)], f"{DAYS} read {steps} {DAYS} read read read delete_day read"))


@pytest.mark.parametrize("shape", [TYPED, RAW])
def test_redaction_reaches_earlier_versions_and_their_restore(sites, shape):
    site = sites("directory", shape=shape, partitions=2)
    readers = [reader(0, False) for reader in READERS.values() if reader.guarantee == "Table at a version"]
    check(
        run_script(
            site, readers, "0 push_atomically 1 push_many bookmark read delete_day 0 push_many redact read restore read"
        )
    )
