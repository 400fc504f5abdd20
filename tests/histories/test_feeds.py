"""The feeds of a table without a key cross corrections as docs/guarantees.md says, and the rules catch broken feeds."""

import pytest

import jjq
from tests.histories.guarantees import parse_table
from tests.histories.readers import READERS
from tests.histories.rows import RAW, TYPED
from tests.histories.rules import check, findings, violations
from tests.histories.running import run_script

FEED_TABLE = parse_table("Since the feed's position")
FEEDS = [name for name, reader in READERS.items() if "feed" in reader.guarantee.lower()]
TWO_DAYS = "0 push_atomically 1 push_many 0"
SCRIPTS = {
    "A delete of some rows": ["delete_day"],
    "An overwrite of some rows": ["load_day"],
    "An overwrite of all rows, or a swap": ["overwrite", "swap"],
    "A restore": ["bookmark push_many restore", "bookmark load_day read restore"],
    "A revert": ["revert"],
    "Several of these": ["load_day push_many bookmark delete_day overwrite revert push_many load_day remove_old_files"],
    "One of these, and then `vacuum` or `erase_replaced`": ["load_day vacuum", "overwrite erase_replaced"],
    "A new key": ["load_day 1 load_day add_key"],
    "A replacement that removes a column": ["bookmark swap add_column push read restore"],
}


def test_every_row_has_a_script():
    assert list(SCRIPTS) == list(FEED_TABLE)


@pytest.mark.sampled(8, fast=1)
@pytest.mark.parametrize("has_history", [False, True], ids=["default", "history"])
@pytest.mark.parametrize(
    ("row", "steps"), [pytest.param(row, steps, id=steps) for row, scripts in SCRIPTS.items() for steps in scripts]
)
@pytest.mark.parametrize(
    "backend", ["directory", *(pytest.param(name, marks=pytest.mark.slow) for name in ("directory-broker", "postgres"))]
)
def test_feeds_notice_what_the_table_says(sites, backend, row, steps, has_history):
    site = sites(backend, shape=TYPED, partitions=2, has_history=has_history)
    readers = [READERS[name](0) for name in FEEDS]
    afterwards = "" if "add_key" in steps else TWO_DAYS
    history = run_script(site, readers, f"{TWO_DAYS} read {TWO_DAYS} {steps} {afterwards} read")

    cell = FEED_TABLE[row]["Result"].strip("`")
    error_code = None if cell == "ok" else getattr(jjq, cell).code
    assert {reader.name: reader.calls[-1].error for reader in readers} == dict.fromkeys(FEEDS, error_code), str(history)
    if cell == "ok":
        assert list(map(str, findings(history))) == []
    elif "add_key" not in steps:  # the rules take a table to be keyed for its whole history
        check(history)


@pytest.mark.sampled(3, fast=1)
@pytest.mark.parametrize("shape", [TYPED, RAW])
@pytest.mark.parametrize(
    "steps",
    [
        "load_day maintain delete_day add_partition push_many load_day verify repair",
        "load_day redact read overwrite",
        "load_day read vacuum load_day",
        "bookmark load_day read trim read restore",
        "bookmark swap add_partition push_atomically read restore",
        "load_day rename_and_back load_day read revert",
        "load_day back_up load_day read roll_back",
        "load_day push_atomically expire",
    ],
)
def test_feeds_keep_the_rules_with_corrections_among_other_changes(sites, shape, steps):
    site = sites("directory", shape=shape, partitions=2, has_history=True, is_cold="maintain" in steps)
    readers = [READERS[name](0) for name in FEEDS if shape in READERS[name].shapes]
    check(run_script(site, readers, f"{TWO_DAYS} read {TWO_DAYS} {steps} {TWO_DAYS} read read read"))


def test_history_keeps_an_old_version_readable_and_restorable(sites):
    site = sites("directory", shape=TYPED, partitions=2, has_history=True)
    readers = [READERS[name](0, False) for name in ("AtVersion", "Table")]
    history = run_script(site, readers, f"{TWO_DAYS} load_day bookmark read {'load_day ' * 5} read restore read")
    assert list(map(str, findings(history))) == []


def is_delete(change):
    return change["_change_type"] == "delete"


def without_deletes(changes):
    return [change for change in changes if not is_delete(change)]


def with_deletes_last(changes):
    return sorted(changes, key=is_delete)


def with_last_insert_twice(changes):
    return [*changes, changes[-1]]


def with_first_delete_twice(changes):
    return [changes[0], *changes]


def with_needless_loss(changes):
    raise jjq.DataLoss("the table was corrected")


@pytest.mark.parametrize(
    ("fault", "steps", "broken_rule", "word"),
    [
        (without_deletes, "load_day", 3, "stale"),
        (with_deletes_last, "load_day", 3, "removes late"),
        (with_deletes_last, "bookmark load_day read restore", 3, "wrong"),
        (with_last_insert_twice, "load_day", 3, "wrong"),
        (with_first_delete_twice, "delete_day", 3, "wrong"),
        (with_needless_loss, "load_day " * 4, 4, "error"),
    ],
)
def test_the_rules_catch_a_broken_feed(sites, fault, steps, broken_rule, word):
    script = f"{TWO_DAYS} read {steps} read"
    reader = READERS["PointFeed"](0)
    apply = reader.apply

    def apply_with_fault(changes):
        is_last_read = len(reader.calls) == script.split().count("read") - 1
        return apply(fault(changes) if is_last_read else changes)

    reader.apply = apply_with_fault
    history = run_script(sites("directory", shape=TYPED, partitions=2, has_history=True), [reader], script)
    assert [(finding.rule, finding.word) for finding in violations(history)] == [(broken_rule, word)]
