"""Each cell of the table in docs/guarantees.md says exactly what its reader notices in a few scripted histories."""

import itertools
import time
from collections import defaultdict

import pyarrow as pa
import pytest

from tests.histories.guarantees import NOT_APPLICABLE, TABLE, allowed
from tests.histories.history import Kind, Read
from tests.histories.operations import OPERATIONS, load_day
from tests.histories.readers import READERS
from tests.histories.rows import KEYED, RAW, SHAPES, TYPED
from tests.histories.rules import check, findings
from tests.histories.running import connected, history_of, run_script
from tests.histories.writer import Writer

CHANGES = {
    Kind.CORRECT: {TYPED: ["delete_day", "load_day"]},
    Kind.REPLACE: {TYPED: ["overwrite", "restore", "revert"], KEYED: ["swap", "revert"]},
    Kind.TRIM: {TYPED: ["trim", "expire"]},
    Kind.EXPIRE_KEYS: {KEYED: ["expire_keys"]},
    Kind.EMPTY: {TYPED: ["empty"], KEYED: ["empty"]},
    Kind.REDACT: {TYPED: ["redact"]},
    Kind.RENAME: {TYPED: ["rename_into_place"], KEYED: ["rename_into_place"]},
    Kind.RECREATE: {TYPED: ["recreate"], KEYED: ["recreate"]},
    Kind.ROLL_BACK: {TYPED: ["roll_back"], KEYED: ["roll_back"]},
}
# A consumer can block a change that the other readers should see, so it runs alone.
ALONE = [name for name, reader in READERS.items() if reader.is_consumer]
TOGETHER = list({reader.guarantee: name for name, reader in reversed(READERS.items()) if name not in ALONE}.values())
TWO_DAYS = "0 push_atomically 1 push_many"


def script(change, is_behind):
    """The change affects rows on both sides of a reader that is behind. The topic then grows past every old offset."""
    if change.startswith("expire"):  # retention keeps the last segment
        change = f"{TWO_DAYS} {change}"
    catch_up = "" if is_behind else "read"
    before = f"{TWO_DAYS} read {'bookmark' * (change == 'restore')} {TWO_DAYS} {catch_up}"
    if change == "rename_into_place" and is_behind:  # the other topic may be older or newer than the position
        before = f"create_other_topic {before}"
    if change == "roll_back":  # here a reader starts before or after the backup
        before = f"{TWO_DAYS} {catch_up} push back_up {TWO_DAYS} read"
    return f"{before} 0 {change} 1 {'push_atomically ' * 5} read read"


def shape_for(reader, shape):
    return RAW if reader == "Pipe" and shape == TYPED else shape


def noticed(sites, backend, group, kind):
    """The words for each row of the table."""
    words = defaultdict(set)
    for shape, changes in CHANGES[kind].items():
        shape = shape_for(group, shape)
        names = [name for name in ([group] if group in ALONE else TOGETHER) if shape in READERS[name].shapes]
        starts = [(False, False), (True, False), *[(True, True)] * (group in ALONE)]
        for change, (is_behind, from_end) in itertools.product(changes if names else [], starts):
            site = sites(backend, shape=shape, partitions=2)
            readers = [READERS[name](0, from_end) for name in names]
            found = findings(run_script(site, readers, script(change, is_behind)))
            for finding in found:
                if isinstance(finding.call, Read):
                    words[finding.call.guarantee].add(finding.word)
                else:
                    assert finding.word == "blocks", str(finding)
                    words[readers[0].guarantee].add("waits" if is_behind else "blocks")
    implied = {"wrong": {"error", "repeats", "stale"}, "blocks": {"waits"}}
    return {row: found.difference(*(implied.get(word, ()) for word in found)) for row, found in words.items()}


def test_every_row_has_a_reader_and_every_column_a_change():
    assert set(TABLE) == {reader.guarantee for reader in READERS.values()}
    assert all(list(cells) == list(CHANGES) for cells in TABLE.values())


def test_only_cells_with_a_dash_have_no_script():
    for name, (kind, changes) in itertools.product([*TOGETHER, *ALONE], CHANGES.items()):
        reader = READERS[name]
        has_script = any(shape_for(name, shape) in reader.shapes for shape in changes)
        assert has_script == (TABLE[reader.guarantee][kind] != NOT_APPLICABLE), (name, kind)


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize(
    ("backend", "kind"),
    [
        pytest.param(backend, kind, marks=pytest.mark.slow if backend == "postgres" else ())
        for backend, kind in itertools.product(["directory", "postgres"], CHANGES)
        if (backend, kind) != ("postgres", Kind.ROLL_BACK)
    ],
)
@pytest.mark.parametrize("group", ["together", *ALONE])
def test_readers_notice_what_the_table_says(sites, backend, group, kind):
    rows = [READERS[name].guarantee for name in ([group] if group in ALONE else TOGETHER)]
    expected = {row: words for row in rows if (words := allowed(row, kind, is_keyed=True))}
    assert noticed(sites, backend, group, kind) == expected


@pytest.mark.sampled(2, fast=1)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("backend", ["directory", pytest.param("directory-broker", marks=pytest.mark.slow)])
def test_no_reader_notices_any_other_operation(sites, backend, shape):
    site = sites(backend, shape=shape, partitions=2, is_cold=True)
    steps = [
        "push " * 20,
        "push_many push_file produce send_to_kafka push_batch_twice commit_stage delete_keys maintain",
        *["bookmark delete_day load_day overwrite restore undo_push"] * (shape == KEYED),
        "add_column add_partition push_atomically verify back_up erase_replaced vacuum remove_old_files repair migrate push",
    ]
    names = [name for name in " read ".join(steps).split() if name == "read" or OPERATIONS[name].applies(site)]
    readers = [reader(0) for reader in READERS.values() if shape in reader.shapes]
    history = run_script(site, readers, f"first_load read {' '.join(names)} read")
    assert list(map(str, findings(history))) == []


@pytest.mark.sampled(2, fast=1)
@pytest.mark.parametrize(
    ("shape", "steps"),
    [
        (TYPED, "bookmark load_day read restore read resend_to_kafka read maintain push_atomically expire read trim"),
        (RAW, "redact read revert read maintain back_up push_many roll_back"),
        (KEYED, "push_atomically delete_keys maintain read bookmark load_day restore read revert"),
    ],
)
def test_records_outlast_copies_unchanged(sites, shape, steps):
    site = sites("directory", shape=shape, partitions=2, is_cold=shape != KEYED)
    readers = [READERS[name](0, False) for name in ("Table", "PointFeed", "Offsets", "KafkaWithEpochs")]
    check(run_script(site, readers, f"{TWO_DAYS} 0 push_many maintain read {steps} read"))


@pytest.mark.parametrize(("shape", "removal"), [(KEYED, "delete_keys load_day"), (TYPED, "delete_day load_day")])
def test_vacuum_changes_no_current_row(sites, shape, removal):
    site = sites("directory", shape=shape, partitions=2, is_cold=True)
    steps = f"{TWO_DAYS} {removal} read vacuum read push_many {removal} vacuum read verify repair read"
    check(run_script(site, [READERS["Table"](0, False)], steps))


def test_an_epoch_reveals_a_recreation(sites):
    site = sites("directory", shape=RAW, partitions=1)
    history = run_script(site, [READERS["KafkaWithEpochs"](0, False)], "push read recreate push_many read")
    assert [finding.symptom for finding in findings(history)] == ["data_loss"]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("change", ["rename_and_back", "repair", pytest.param("migrate", marks=pytest.mark.slow)])
def test_a_plain_offset_stays_valid_at_a_correction_after(sites, change):
    site = sites("directory", shape=TYPED, partitions=2)
    steps = f"{TWO_DAYS} read {change} 0 delete_day {TWO_DAYS} {TWO_DAYS} read"
    assert (
        list(map(str, findings(run_script(site, [READERS[name](0, False) for name in ("Offsets", "Kafka")], steps))))
        == []
    )


@pytest.mark.sampled(1)
@pytest.mark.parametrize("then", ["", "add_partition"])
def test_plain_positions_fail_if_a_restore_removed_their_partition(sites, then):
    site = sites("directory", shape=TYPED, partitions=1)
    names = [name for name in TOGETHER if TYPED in READERS[name].shapes]
    steps = f"{TWO_DAYS} bookmark swap add_partition {TWO_DAYS} read restore {then} {'push_atomically ' * 4} read read"
    found = findings(run_script(site, [READERS[name](0, False) for name in names], steps))
    assert [str(finding) for finding in found if not finding.excuse] == []
    assert {finding.word for finding in found if finding.call.guarantee == "Plain offsets"} == {"error"}


def test_a_slow_load_commits_beside_other_loads_and_maintenance(sites, monkeypatch):
    site, slow, other = sites("directory", shape=TYPED, partitions=2), Writer(0, 0), Writer(1, 0)
    slow.days, other.days, reader = [0], [2], READERS["Table"](0)

    def load_later(minutes):
        monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + minutes * 60 * 10**9)
        other.run("load_day")
        other.run("maintain")

    def slowly(table):
        yield from table[:1].to_batches()
        for minutes in [1] + [2] * 7:
            load_later(minutes)
        yield from table[1:].to_batches()

    with connected(site, [slow, other, reader]):
        slow.create_topic()
        slow.run("load_day")
        other.run("load_day")
        load_later(60)
        load_day(slow, lambda table: pa.RecordBatchReader.from_batches(table.schema, slowly(table)))
        reader.step()
    assert list(map(str, findings(history_of(site, [slow, other, reader])))) == []
